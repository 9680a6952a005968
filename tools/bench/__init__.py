"""`python tools/bench` benchmarks Casty against minimal baselines and other projects."""
