"""Monitoring for operators: health probes, metrics, the cluster status report and the web page."""
