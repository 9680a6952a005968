"""The workload `load`: clients overwrite a large state while followers are killed."""
