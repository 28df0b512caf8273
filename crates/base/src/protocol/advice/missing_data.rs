//! The advice for a node whose data files are missing, or lack some of its writes.

use super::OTHERS_HAVE_ALL;

/// What is missing, and what is left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MissingData {
    /// The Raft log of a legacy member is out of order. `applied` is the index in its state machine.
    LegacyLogOutOfOrder {
        id: u64,
        peer: String,
        applied: u64,
        set_aside: String,
        restore: String,
    },
    /// The Raft log and the state machine do not belong together, or one of them is missing.
    FilesDoNotFit {
        wrong_file: WrongFile,
        members: Members,
        new_cluster: Option<NewCluster>,
    },
    /// The state machine is missing, and the Raft log goes back to its copy in `file`.
    CopyFitsLog { file: String, put_back: String },
    /// The data directory has no state machine, but `dir` has one.
    DataElsewhere { dir: String, put_back: String },
    /// The data directory has only an older state machine, which `data` describes.
    OlderCopyLeft { data: String, put_back: String },
    /// It has only a backup.
    BackupLeft(NewCluster),
    /// The node was restored `from` a backup, and no later one was found.
    RestoredBefore { from: String, restore: String },
    /// The files that are left are of several clusters. Each line describes one, and ends with its command.
    SeveralClusters(Vec<String>),
    /// A single node has only a purged log in `dir`, and no backup was found.
    OnlyLogLeft { dir: String, restore: String },
    /// It had data, and no state machine was found.
    NothingLeft,
}

/// Which file keeps a Raft log and a state machine from fitting together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WrongFile {
    Unknown,
    MissingLog,
    OlderLog,
    MissingState,
    ForeignState,
    OlderSqlite,
    /// `convert` replaces it with a conversion of a newer SQLite file.
    OlderRedb {
        convert: String,
    },
    OlderMemorySnapshot,
}

/// What the other members run, if there are any. A legacy cluster has no cluster file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Members {
    Alone,
    Aspen,
    Legacy,
}

/// The last resort: the command `restore` begins a new cluster with what `data` describes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewCluster {
    pub data: String,
    pub restore: String,
}

/// `replace` says how to replace a member.
pub(super) fn next_step(data: &MissingData, replace: &str) -> String {
    use MissingData::*;
    match data {
        LegacyLogOutOfOrder {
            id,
            peer,
            applied,
            set_aside,
            restore,
        } => format!(
            "If a majority of the members start without this message, they have all writes. Once \
             they are ready, run this on one of them:\n    aspenctl members remove {id}\n\
             Then move this node's files away:\n    {set_aside}\n\
             Start this node with node.id = {id} and cluster.join = true \
             (ASPEN_CLUSTER__JOIN=true), and run this on one of the others:\n    \
             aspenctl members add {id} {peer}\n\
             If no majority is intact, choose one member: of those without this message, or else of \
             all, the one that has applied the highest index (`aspenctl verify` on its state \
             machine; here {applied}). Stop all nodes, and begin a new cluster on that member \
             alone. On this one, the command would be:\n    {restore}\n\
             Start it, and bring each other member back as above, but without `members remove`"
        ),
        FilesDoNotFit {
            wrong_file,
            members,
            new_cluster,
        } => fit_files(wrong_file, *members, new_cluster.as_ref(), replace),
        CopyFitsLog { file, put_back } => {
            format!("{file} and the Raft log have every write. Run: {put_back}")
        }
        DataElsewhere { dir, put_back } => format!(
            "To use the data in {dir}, set node.data_dir to that directory, or move the data here \
             while no node uses it: {put_back}"
        ),
        OlderCopyLeft { data, put_back } => {
            format!("If nothing newer is left, go on with {data}: {put_back}")
        }
        BackupLeft(NewCluster { data, restore }) => {
            format!("If nothing newer is left, restore {data}: {restore}")
        }
        RestoredBefore { from, restore } => format!(
            "This node was restored from {from}, and no later backup was found. Files that the restore \
             set aside have the data that it discarded. If nothing newer is left, restore that backup \
             again, without what was written after it: {restore}"
        ),
        SeveralClusters(choices) => format!(
            "The files that are left are of different clusters; `aspenctl verify` describes each. If \
             nothing newer is left, choose one:\n    {}",
            choices.join("\n    ")
        ),
        OnlyLogLeft { dir, restore } => format!(
            "No backup was found. If you have one elsewhere, run `{restore}`. Otherwise the keys are \
             lost: to start empty, move all files out of {dir}"
        ),
        NothingLeft => {
            "To get the data back, put its files back, correct node.data_dir, or restore \
            a backup (`aspenctl restore`)"
                .to_owned()
        }
    }
}

fn fit_files(
    wrong_file: &WrongFile,
    members: Members,
    new_cluster: Option<&NewCluster>,
    replace: &str,
) -> String {
    let put_back = match wrong_file {
        WrongFile::Unknown => {
            "Put back the two files that this node had when it stopped".to_owned()
        }
        WrongFile::MissingLog => "Put the log back if you have it".to_owned(),
        WrongFile::OlderLog => "Put the newer log back".to_owned(),
        WrongFile::MissingState => "Put the state machine back if you have it".to_owned(),
        WrongFile::ForeignState => "Put this node's own state machine back".to_owned(),
        WrongFile::OlderSqlite => {
            "This is an older copy of state-machine.db: put the newer one back".to_owned()
        }
        WrongFile::OlderRedb { convert } => {
            format!("If you have newer data in SQLite, convert it with `{convert}`")
        }
        WrongFile::OlderMemorySnapshot => "A state machine in memory begins with \
            memory-snapshot.db, which is missing or older: set cluster.storage_backend to the \
            backend that this node had before"
            .to_owned(),
    };
    let go_on = match new_cluster {
        Some(NewCluster { data, restore }) => format!("go on with {data}: {restore}"),
        None => "restore a backup (`aspenctl restore`)".to_owned(),
    };
    match members {
        Members::Alone => format!("{put_back}. Otherwise, {go_on}"),
        Members::Aspen => {
            format!("{OTHERS_HAVE_ALL}. {put_back}, or replace this member: {replace}")
        }
        Members::Legacy => format!(
            "{put_back}. Otherwise, if other members serve, add a node with an empty data directory and \
             a new ID as a new member. Only if no other node is left, {go_on}"
        ),
    }
}
