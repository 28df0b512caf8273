//! A serving node and its files: disks that fill, fail or hang, locks of other programs, kills.

mod acknowledged;
mod compaction;
mod failed_syncs;
mod foreign_locks;
mod full_disk;
mod hung_disk;
mod little_memory;
mod own_files;
mod sqlite_shell;
mod write_buffer;
