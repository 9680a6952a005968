"""Simulates an application on whole nodes while an operator works, and checks what its clients saw.

`plan` draws what one seed does. `world` has the computers and the truth. `application` is the replicated state
and the actors, `node` the program of each computer, and `work` its users. `events` is what the operator does
or suffers, and `health` checks the cluster after each event. `run` does all of this for one seed.

Half of the seeds also run replicated actors. `accounts` has them, `tellers` their users, `books` the truth
about them, and `bank` their events and final checks.

The even seeds also have light clients. They make the calls of the other clients, hold leases, and write `mail`
to ordinary actors.

`casty.testing.history` checks the commands and reads, as it does for `run_with_faults`. Three losses are no
violations: a restore loses what came after its backup, also the leases of light clients; a cluster without
disks loses everything when all members end, and its tokens begin again; and a client that never met its cluster
may meet another one first. The host of a restore has a right clock.
"""
