"""Tests that lint and render the Helm chart. They need Helm, so they run only when named."""
