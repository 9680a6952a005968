"""Steps and constants that cases of several groups share. This package has no cases."""
