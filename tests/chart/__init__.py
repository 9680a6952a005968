"""Tests that lint and render the Helm chart. They need Helm, so only `.ci/full chart` runs them."""
