# The TCL files of SQLite 3.40.1 that are clean on a plain disk and not on the mount. Each is under the reason of its first
# failure; the reasons are model-labelled.

It writes to a database or its companions without SQLite, which is refused: >
  alter2 capi3 capi3c corrupt3 corrupt4 corrupt6 corrupt7 corrupt8 corrupt9 corruptB corruptD corruptF corruptG corruptH
  corruptI corruptJ corruptK corruptL crash8 date descidx2 exclusive2 filefmt incrblob3 incrcorrupt mjournal nan pragma
  rdonly waloverwrite walro

It commits to several attached databases with rollback journals, which is refused: >
  altercol attach2 attach4 e_delete e_reindex jrnlmode savepoint sync syscall tkt-f3e5abed55 trigger1 vtab7

It uses the journal modes MEMORY or OFF, which are refused: >
  changes jrnlmode3 memjournal memjournal2 pager2 wal6

It copies a database during its own transaction. That close ends its locks, and the mount takes no write without them: >
  cacheflush delete_db incrvacuum3 rollback

Its VFS takes no locks, or has a wal-index of its own: >
  e_walckpt interrupt2 shared6 tkt-313723c356 unixexcl uri wal3 wal64k walnoshm walprotocol2 walvfs zerodamage

Its VFS puts frames into the wal-index that it never writes, and the node stops itself: >
  walcrash4

Its VFS spreads a database over several files: >
  multiplex multiplex4

It expects a WAL, a wal-index or a journal to be there or gone, and the daemon looks after these: >
  e_wal journal2 nockpt rowallock walbak walcksum walmode walpersist walro2

It counts what its checkpoints do, and the daemon checkpoints, too: >
  e_walauto sync2 wal5 wal9

It expects a checkpoint to repair the wal-index or to wait for a writer, and on the mount it reports "busy" at once: >
  walsetlk

It opens a file of 5 GB without a busy timeout, and the node is still applying its import: >
  walbig

It locks the byte for recovery, which is the daemon's: >
  shmlock superlock

It expects a certain size of the database file: >
  backup4 chunksize fallocate

It reads a new database beside its first writer, without a busy timeout: >
  lock2

It renames a database with a rollback journal that it has open: >
  pager4

It had not ended after 40 s: >
  avtrans swarmvtab swarmvtab3
