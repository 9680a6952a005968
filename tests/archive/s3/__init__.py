"""Tests against a real S3 server. They run in `.ci/full tests/runs -k s3`, or when this directory is named."""
