"""Continuous backup to a directory or to object storage, and restore to a point in time.

An *archive* is a directory, or a prefix in a bucket, whose objects never change once they are created.

    chain         a backup of the cluster and the log after it; the leader usually begins one a day
    log segment   one object with consecutive committed entries of a chain
    piece         one object with a part of a large backup
    start marker  the first object of a chain, which says where in the log its backup ends
    owner         the one cluster that may write to the archive, and whose data a restore returns
    timeline      the chains of one owner; an operator begins the next timeline with a *take-over*
    label         an empty object whose name repeats a record of ownership, for when that is in cold storage
    directory id  the inode number of a member's lock file, which tells its data directory from a copy
    conflict      two diverging histories with the owner's cluster id, between which an operator must choose
    lineage       a field of a chain's name; always `main`, except in the *forks* that old archives may hold

Each module imports only from the rows above it:

    outages                        which errors are transient, and how a restore waits for them to pass
    object_storage, bucket, calls  access to a bucket or a directory, and running it in threads
    read_ahead                     downloads several objects at a time
    clock_jumps                    records when the cluster's clock is ahead, which misdates changes
    stamps                         the time and the version of the apply callback's commands; pure
    chains                         the names and file formats of chains
    folders                        looks into a chain's folder, and logs any damage
    probe                          tests that a bucket can hold an archive
    timelines                      what a listing says about the owners, and who may write; pure
    records                        lists the archive, and reads and creates the records of its owners
    coverage, selection, restore   the reading side: choosing a timeline and a chain, and replaying it
    decisions, renewals            when to begin a chain, and which entries need no upload yet; pure
    schedule                       when to upload, list and retry; pure
    failures                       why a member cannot archive
    retention, expiry              which chains and records have expired, and their removal
    integrity                      the background check for missing segments
    continuity                     whether a leader has met another history; pure
    ownership, writer              one member's checks before it writes, and the writes themselves
    next_chain, upkeep             a leader's background tasks: uploading a backup; checks and expiry
    uploader                       finds, extends and replaces the leader's chain
    shutdown                       the last uploads of a graceful shutdown
    archiver                       connects those parts, runs them, and reports the status
    startup                        keeps a new or restored cluster from starting without a usable archive

This is how a committed entry reaches the archive:

1. On the leader, `archiver` calls `uploader` several times a second, until `schedule` says that a segment is
   due. Lease renewals alone make none due. Writes never wait for any of this.
2. `ownership` lists the archive through `records`, and asks `timelines` whether this member may write. If it
   may not, archiving stops until an operator takes the archive over, and the cluster keeps serving.
3. If the leader is new or the listing has changed, `writer` compares the end of the newest chain with the log.
   The leader continues the chain if they are equal, records a conflict if they differ, and has `next_chain`
   begin a new one if it has already compacted those entries.
4. `writer` reads the entries from the log, and `chains` encodes them as a segment named after its first index.
5. `bucket` creates the segment only if that name is free, so a chain has one history however many processes
   write to it. A writer that finds the name taken returns to step 3.

A restore goes the other way: `selection` finds the owner at the requested time, `coverage` chooses among its
chains, and `restore` turns the backup and segments into the data directory of a new cluster.

The package has no locks, leases or multipart uploads, and leaves encryption to the bucket. The stored formats
are described in `casty/docs/internals/storage.md`, and the guarantees are ACTOR-124 to ACTOR-131.
"""
