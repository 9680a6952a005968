"""Monitoring for operators: health probes, metrics, the cluster status report and the web page.

`casty status` and the web page describe a cluster in three steps:

1. `survey` asks every node for its status.
2. `report` combines the responses into a `Report`, which decides what needs attention. It leaves the features
   of the same names to `archive`, `hosts` (distributed actors), `indexes`, `jobs` and `versions`.
3. `tables` lays out the numbers, and `diagnosis` and `member_advice` explain each problem and its remedy as
   one of the `alerts`.

`http` serves the probes, the metrics (`metrics`, `exposition`) and the web page, for which `traffic`
collects every node's counters, and `busy_actors` its slow actors. The page shows stored actors (`browse`,
`values`) and recent failures (`failures`) only if browsing is on; otherwise `redaction` removes application
data from the report.
"""
