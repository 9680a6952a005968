"""Simulates an application on whole nodes while an operator works, and checks what its clients saw.

`plan` draws what one seed does. `world` has the computers and the truth. `node` is the program of each
computer, and `work` its users. `events` is what the operator does or suffers, and `health` checks the cluster
after each event. `run` does all of this for one seed.

- Replicated actors: `accounts` has them, `tellers` their users, `books` the truth about them, and `bank` their
  events and final checks. `engine` tells the books what the leader of a node has run. `jobs` has their workers
  and the truth about their jobs, and `readers` reads their changes.
- Progress: `load` has floods, full disks and leases whose holder is gone. `hostile` is an actor that loops or
  ends the process, and `hostile_actors` has its events. `hostile_clients` attacks the admission layer.
- `application` has the apply callback, a singleton and ordinary actors.

The even seeds also have light clients. `casty.testing.history` checks messages, commands and reads, as it does
for `run_with_faults`.

Three losses are no violations: a restore loses what came after its backup, also the leases of light clients; a
cluster without disks loses everything when all members end, and its tokens begin again; and a client that never
met its cluster may meet another one first. The host of a restore has a right clock.

A restored queue does not know the attempts after its backup, and a jump of most clocks ends the deadlines of
attempts early. So the checks of the number and the times of attempts leave out the jobs that have met one of
these.
"""
