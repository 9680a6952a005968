"""The workload `soak`: every feature runs for a long time, under overlapping faults.

`run` carries out the rounds of `plan`, with the full disks of `disks` and the partitions of `links`. Each
process runs `node` with the application in `app`. `traffic` calls the application and checks the answers.
"""
