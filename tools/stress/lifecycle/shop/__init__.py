"""The drill's application. Each release is an edited copy of this package, so its imports are relative."""
