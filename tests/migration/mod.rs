//! Migration from redb to SQLite and back, with crashes, corruption, full disks and interference.

mod actors;
mod concurrency;
mod corruption;
mod crash_matrix;
mod decision_table;
mod durability;
mod file_systems;
mod for_legacy;
mod full_disk;
mod golden_files;
mod guide;
mod interruptions;
mod large_snapshot;
mod live;
mod loaded_copy;
mod loader_defects;
mod long_keys;
mod long_log;
mod offline_tool;
mod operators_file;
mod planted_links;
mod raft_log;
mod recorded;
mod redb_copies;
mod rollback;
