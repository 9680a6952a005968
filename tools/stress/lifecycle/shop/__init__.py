"""The shop that the `lifecycle` stress test runs. Each release is an edited copy, so imports are relative."""
