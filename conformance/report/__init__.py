"""Reports the results of a run on the console, as HTML and as JSON."""
