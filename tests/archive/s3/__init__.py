"""Tests against a real S3 server. They run in `.ci/full s3`, or when this directory is named."""
