//! Why a procedure does not begin, and what the operator can do. Nothing was changed then.

use std::collections::BTreeSet;
use std::path::PathBuf;

use aspen_base::config::ConfigError;
use aspen_base::os::exit::Exit;

/// The steps by hand, as the packages install them.
const MANUAL_STEPS: &str = "/usr/share/doc/aspen/docs/migrate/by-hand.md";
/// The advice for whatever the packaged unit cannot take over.
const KEEP_UNIT: &str =
    "A single node can stay in its own unit instead: aspenctl upgrade --keep-unit";
/// What to do about a cluster file that does not fit.
const CURRENT_FILE: &str =
    "To write a current file, run this on a working member: aspenctl cluster-file current.toml";

#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("this command reads and changes services, so it needs root: run it with sudo")]
    NotRoot,
    #[error(
        "systemd does not run on this machine. For a container or another supervisor, see \
         /usr/share/doc/aspen/docs/operate/containers.md"
    )]
    NoSystemd,
    #[error("the package aspen is not installed. Install it, or see {MANUAL_STEPS}")]
    NoPackage,
    #[error("another aspenctl is changing this machine; wait until it has ended")]
    Busy,
    #[error(
        "no legacy node was found: no process has a legacy node's files open, and no unit leads to \
         any. Do not start the legacy node for that. Name its unit with --unit, or see {MANUAL_STEPS}"
    )]
    NoNode,
    #[error("there is no unit {0}; systemctl list-units --all --type=service lists them")]
    NoSuchUnit(String),
    #[error(
        "{unit} does not lead to a legacy node's data{}. Do not start the legacy node to find out; \
         see {MANUAL_STEPS}",
        looked_in.as_ref().map(|dir| format!(": there is none in {}", dir.display())).unwrap_or_default()
    )]
    NoNodeInUnit {
        unit: String,
        looked_in: Option<PathBuf>,
    },
    #[error(
        "{0} is stopped, and its script starts the node in a way that this command cannot follow, so the \
         node's settings are unknown. Do not start the legacy node to find out. Put the node's own command \
         into ExecStart= of a unit, and name that unit with --unit, or see {MANUAL_STEPS}"
    )]
    UnknownWrapper(String),
    #[error(
        "this machine has several nodes. Name one at a time:{}",
        units.iter().map(|unit| format!("\n    aspenctl {command} --unit {}", aspen_base::fs::shell_quote::word(unit))).collect::<String>()
    )]
    SeveralNodes {
        command: &'static str,
        units: Vec<String>,
    },
    #[error(
        "the legacy node on {} (process {pid}) has no systemd service of its own, so this command \
         could not keep it from starting again. See {MANUAL_STEPS}",
        data_dir.display()
    )]
    Unsupervised { pid: i32, data_dir: PathBuf },
    #[error(
        "{0} keeps its keys in memory. Stopping it loses every key, and there is no file to \
         migrate. Leave it running, start a new node on another port, and have your clients write \
         their keys there"
    )]
    InMemory(String),
    #[error("the settings of {unit} cannot be used: {reason}")]
    Settings { unit: String, reason: String },
    #[error(
        "the path {0:?} has a character that a unit cannot hold. Move the data, or see {MANUAL_STEPS}"
    )]
    UnusablePath(PathBuf),
    #[error("systemd could not start {unit}: {reason}")]
    BrokenUnit { unit: String, reason: String },
    #[error(
        "the packaged {unit} could not run in its sandbox: {reason}. Remove the cause, or allow it with \
         systemctl edit {unit}. {KEEP_UNIT}"
    )]
    Sandbox { unit: String, reason: String },
    #[error(
        "{unit} sees another directory as {} than the rest of the machine does. Mount its data there \
         for all, with mount --bind and in /etc/fstab, and remove the setting that does so from its \
         unit. --keep-unit needs that too. Do not restart the node for it. Or see {MANUAL_STEPS}",
        data_dir.display()
    )]
    OwnViewOfData { unit: String, data_dir: PathBuf },
    #[error("the packaged service cannot take the place of {unit}: {reason}. {KEEP_UNIT}")]
    NeedsOwnUnit { unit: String, reason: String },
    #[error(
        "{0} is a transient unit, which is gone after its stop. A rollback and --keep-unit both need it, so \
         save it first, and have it start at boot:\n    cp /run/systemd/transient/{0} /etc/systemd/system/\
         \n    ln -s ../{0} /etc/systemd/system/multi-user.target.wants/"
    )]
    TransientUnit(String),
    #[error("--keep-unit does not work for {unit}: {reason}. See {MANUAL_STEPS}")]
    CannotKeepUnit { unit: String, reason: String },
    #[error(
        "{unit} has stayed in its own unit, and this command manages only the packaged service. If its \
         data is corrupt, stop the node and run {}. To move the node into the packaged service, run: \
         aspenctl upgrade --unit {}",
        aspen_base::fs::shell_quote::repair(data_dir),
        aspen_base::fs::shell_quote::word(unit)
    )]
    KeptUnit { unit: String, data_dir: PathBuf },
    #[error(
        "{unit} has settings that give the node other files or another network than the rest of the \
         machine has, and that the packaged service cannot take over:{}\nIf the node can do without \
         them, remove them and run systemctl daemon-reload, but do not restart it. {KEEP_UNIT}",
        lines.iter().map(|line| format!("\n    {line}")).collect::<String>()
    )]
    UnitSettings { unit: String, lines: Vec<String> },
    #[error(
        "{} would stop with {unit} because of BindsTo=, and could not start again, since the node comes \
         back under another name. Replace that setting by After=, and run systemctl daemon-reload. {KEEP_UNIT}",
        bound.join(", ")
    )]
    BoundUnits { unit: String, bound: Vec<String> },
    #[error(
        "the data lies directly in {}, which cannot be given to the user aspen: {reason}. Stop the legacy \
         node, move its files into a directory of their own, and name that in its settings. Then run this \
         command again, without starting the legacy node. {KEEP_UNIT}",
        data_dir.display()
    )]
    SharedDirectory { data_dir: PathBuf, reason: String },
    #[error("{0} is masked. Run systemctl unmask {0}")]
    Masked(String),
    #[error("{} is also the configuration of {other}. Give that node a copy of its own. {KEEP_UNIT}", file.display())]
    SharedConfig { file: PathBuf, other: String },
    #[error(
        "this node is one of {0} members of a cluster. Make a file with aspenctl cluster-file, and name \
         it with --cluster; see /usr/share/doc/aspen/docs/migrate/upgrade.md"
    )]
    MembersNotListed(usize),
    #[error(
        "this node is one of {0} members of a cluster, and cannot go back alone. If it is still a \
         legacy node, run aspenctl upgrade --cluster. If it was upgraded alone, remove the others with \
         aspenctl members remove, or see {MANUAL_STEPS}"
    )]
    RollbackOfMember(usize),
    #[error("the cluster file {} cannot be used: {reason}", path.display())]
    ClusterFile { path: PathBuf, reason: String },
    #[error(
        "this node has no cluster file, because {0}. See /usr/share/doc/aspen/docs/operate/members.md"
    )]
    NoClusterFile(&'static str),
    #[error(
        "this is node {0}, which the cluster file does not list. Add its line, or, if the cluster has \
         removed it, stop it for good"
    )]
    NotListed(u64),
    #[error(
        "this is node {id}, but the cluster file has it at {peer}, which is another machine. Correct the file"
    )]
    OtherHost { id: u64, peer: String },
    #[error(
        "the cluster file has this node's API at {http}, but its clients use the port {port}. Correct the file"
    )]
    OtherPort { http: String, port: u16 },
    #[error(
        "the cluster has the members {stored:?}, but the cluster file lists {listed:?}. List every \
         member, learners too, and no removed one{}",
        if *may_be_behind { ". If this node was down while members changed, add --missed-change" } else { "" }
    )]
    OtherMembers {
        stored: BTreeSet<u64>,
        listed: BTreeSet<u64>,
        may_be_behind: bool,
    },
    #[error(
        "the members {0:?} have lost writes under the legacy release, and the others are no majority. \
         See /usr/share/doc/aspen/docs/migrate/legacy-reference.md, \"If no majority is intact\""
    )]
    NoIntactMajority(Vec<u64>),
    #[error(
        "some members still run the legacy release, and others do not. Finish aspenctl upgrade first"
    )]
    UpgradeUnfinished,
    #[error("this member is in a live migration. Wait for it with aspenctl wait-migration")]
    MemberMigrates,
    #[error(
        "the cluster has the members {present:?} now, but the legacy nodes are {former:?}. Each machine \
         of the upgrade must have one member, and no other machine may. See {MANUAL_STEPS}"
    )]
    MembersChanged { present: Vec<u64>, former: Vec<u64> },
    #[error("{0} is a legacy node, or its upgrade is unfinished. Run aspenctl upgrade")]
    StillLegacy(String),
    #[error("{}", match .0.as_slice() {
        [] => "no line of the cluster file leads to this machine. Add one, or name its line with --id".to_owned(),
        ids => format!("the lines {ids:?} of the cluster file lead to this machine. Name one at a time with --id"),
    })]
    NoOwnLine(Vec<u64>),
    #[error("member {id} does not accept this cluster file: {reason}. {CURRENT_FILE}")]
    Stranger { id: u64, reason: String },
    #[error(
        "something answers at the address of member {id}, but this machine cannot talk to it: {reason}. If the cluster file is of another cluster, or out of date, write a current one on a working member: aspenctl cluster-file current.toml"
    )]
    UntrustedMember { id: u64, reason: String },
    #[error("member {id} runs, but this machine cannot use it: {reason}")]
    MemberUnreachable { id: u64, reason: String },
    #[error(
        "no cluster with a leader answers at the addresses in the file, so this machine cannot get its \
         data from one:{}\nStart the members that are down, and open their ports to this machine",
        .0.iter().map(|reason| format!("\n    {reason}")).collect::<String>()
    )]
    NoLeader(Vec<String>),
    #[error(
        "the cluster file is out of date: it has a former {}. {CURRENT_FILE}",
        .0.join(", and a former ")
    )]
    OutdatedFile(Vec<String>),
    #[error(
        "the cluster file has another {} than this node, and may be out of date. {CURRENT_FILE}\n\
         If you want the change, make it in that file. aspenctl rotate replaces a token or the secret",
        .0.join(", and another ")
    )]
    SuspectFile(Vec<String>),
    #[error(
        "the cluster file has no {0}, but this node has one, which join never removes. {CURRENT_FILE}"
    )]
    LessProtection(String),
    #[error(
        "the cluster file lacks the members {0:?}, which would not get its changes. {CURRENT_FILE}"
    )]
    UnlistedMembers(Vec<u64>),
    #[error(
        "the cluster has removed node {0}, so it stays removed. To bring this machine back under a new id, \
         run aspenctl join with --replace on it"
    )]
    Removed(u64),
    #[error(
        "node {0} works at another address than the cluster file gives it. If that line is a new machine, \
         give it an ID that no member has had. To move node {0}, apply the file on it first, or use --via. \
         {CURRENT_FILE}"
    )]
    IdInUse(u64),
    #[error(
        "the former members at {} still serve the old cluster, and the cluster file lacks them. Add a line \
         for each and use --replace, or stop them for good",
        .0.join(", ")
    )]
    LeftBehind(Vec<String>),
    #[error(
        "there is more than one cluster, and each may have writes that the others lack:{0}\nRun this \
         command again with --cluster-id and the ID of the one to keep"
    )]
    SeveralClusters(String),
    #[error(
        "no node of cluster {0} answers and accepts the cluster file. Start its nodes, or correct the file \
         or --cluster-id{1}"
    )]
    NoSuchCluster(String, String),
    #[error(
        "the cluster file has no CA that aspenctl has generated, so no certificate can be issued. Use the \
         CA of a file from aspenctl cluster-file, or install certificates of your own: see \
         /usr/share/doc/aspen/docs/operate/security.md"
    )]
    ForeignAuthority,
    #[error(
        "the CA in the cluster file is valid from {from} until {until}, and this machine's clock says \
         {now}. Correct the clock here, or on the machine that has made the file, and make it again there"
    )]
    AuthorityNotValid {
        from: String,
        until: String,
        now: String,
    },
    #[error("no packaged service on this machine is node {0}")]
    NoSuchNode(u64),
    #[error("{reason}. Run aspenctl rotate {command}")]
    RotationUnfinished { reason: String, command: String },
    #[error("{0} cannot be rotated: {1}")]
    NotRotatable(&'static str, String),
    #[error(
        "this machine has data of another cluster, or of another member. With --replace, it is set aside"
    )]
    OtherData,
    #[error(
        "a cluster has at most five voters. Found it with five lines, and let the others join with --learner"
    )]
    TooManyInitialMembers,
    #[error(
        "the legacy node on this machine is node {found}, not {wanted}. Correct the cluster file"
    )]
    OtherId { wanted: u64, found: u64 },
    #[error(
        "this node's upgrade began with another cluster file, or with none. Finish it in the same way"
    )]
    OtherClusterFile,
    #[error(
        "this machine has the data of node {found}, but the cluster file has it as node {line}. Correct \
         the file. If the node was started here by mistake, run aspenctl join on the other machines \
         first, and then here with --replace"
    )]
    OtherNode { found: u64, line: u64 },
    #[error(
        "the cluster knows this machine as node {0}, but its data is gone. With --replace, it joins under a new id"
    )]
    DataLost(u64),
    #[error("{reason}")]
    OfMember { reason: String, exit: u8 },
    #[error("the node would not start: {reason}")]
    Start { reason: String, exit: Exit },
    #[error(
        "aspenctl upgrade has replaced no legacy node on this machine, so there is no unit to go back \
         to. See {MANUAL_STEPS}"
    )]
    NoUpgrade,
    #[error(
        "the note of an upgrade, {}, cannot be read: {reason}. Restore it from a backup of /etc, or see \
         {MANUAL_STEPS}",
        file.display()
    )]
    UnreadableRecord { file: PathBuf, reason: String },
    #[error("the legacy node needs {}, which is gone. Put it back, or see {MANUAL_STEPS}", .0.display())]
    LegacyFileGone(PathBuf),
    #[error(
        "the package has overwritten the legacy node's {0}, so this command cannot bring that node \
         back. See {MANUAL_STEPS}"
    )]
    Overwritten(&'static str),
    #[error(
        "{} chooses the backend of {unit}, and this command cannot change that{}. Have it keep a value \
         that is set already: ASPEN_STORAGE_BACKEND=${{ASPEN_STORAGE_BACKEND:-redb}}",
        file.display(),
        other.as_ref().map(|other| format!(" without changing {other} too")).unwrap_or_default()
    )]
    FixedBackend {
        unit: String,
        file: PathBuf,
        other: Option<String>,
    },
    #[error(
        "the data is in {}, but the legacy node would look for it in {}. Move it there, or correct \
         the legacy node's settings, or see {MANUAL_STEPS}",
        present.display(),
        former.display()
    )]
    DataMoved { former: PathBuf, present: PathBuf },
    #[error("{} needs {} free, and has {}. Make room there", dir.display(), indicatif::DecimalBytes(*needed), indicatif::DecimalBytes(*found))]
    Space {
        dir: PathBuf,
        needed: u64,
        found: u64,
    },
    #[error("{} has no state machine. See /usr/share/doc/aspen/docs/operate/troubleshooting.md", .0.display())]
    NoData(PathBuf),
}

impl Refusal {
    pub(super) fn cannot_keep(unit: &str, reason: &str) -> Self {
        Self::CannotKeepUnit {
            unit: unit.to_owned(),
            reason: reason.to_owned(),
        }
    }

    pub(super) fn needs_own_unit(unit: &str, reason: &str) -> Self {
        Self::NeedsOwnUnit {
            unit: unit.to_owned(),
            reason: reason.to_owned(),
        }
    }

    pub(super) fn bad_setting(unit: &str) -> Self {
        Self::BrokenUnit {
            unit: unit.to_owned(),
            reason: format!("it has a bad setting, which systemctl status {unit} names"),
        }
    }

    pub(super) fn settings(unit: &str, error: &ConfigError) -> Self {
        let reason = match error {
            // The advice of that error is for a node's own start.
            ConfigError::Invalid(problems) => {
                problems.iter().map(|it| format!("\n    {it}")).collect()
            }
            error => aspen_base::telemetry::Chain(error).to_string(),
        };
        let unit = unit.to_owned();
        Self::Settings { unit, reason }
    }

    pub(crate) fn exit(&self) -> u8 {
        let exit = match self {
            Self::OfMember { exit, .. } => return *exit,
            Self::NoIntactMajority(_)
            | Self::OtherData
            | Self::SeveralClusters(_)
            | Self::UnreadableRecord { .. }
            | Self::OtherNode { .. }
            | Self::Removed(_)
            | Self::DataLost(_) => Exit::Data,
            Self::NotRoot => Exit::Permission,
            Self::Busy
            | Self::NoLeader(_)
            | Self::NoSuchCluster(..)
            | Self::MemberUnreachable { .. }
            | Self::MemberMigrates => Exit::TemporaryFailure,
            Self::SeveralNodes { .. } | Self::NoSuchUnit(_) | Self::NoOwnLine(_) => Exit::Usage,
            Self::NoNode
            | Self::NoNodeInUnit { .. }
            | Self::NoSuchNode(_)
            | Self::NoUpgrade
            | Self::LegacyFileGone(_)
            | Self::Overwritten(_)
            | Self::NoData(_) => Exit::NoInput,
            Self::Start { exit, .. } => *exit,
            Self::Space { .. } => Exit::Io,
            Self::NoSystemd
            | Self::NoPackage
            | Self::Unsupervised { .. }
            | Self::UnknownWrapper(_)
            | Self::InMemory(_)
            | Self::Settings { .. }
            | Self::UnusablePath(_)
            | Self::Masked(_)
            | Self::SharedDirectory { .. }
            | Self::BoundUnits { .. }
            | Self::UnitSettings { .. }
            | Self::BrokenUnit { .. }
            | Self::Sandbox { .. }
            | Self::OwnViewOfData { .. }
            | Self::NeedsOwnUnit { .. }
            | Self::TransientUnit(_)
            | Self::CannotKeepUnit { .. }
            | Self::KeptUnit { .. }
            | Self::SharedConfig { .. }
            | Self::MembersNotListed(_)
            | Self::RollbackOfMember(_)
            | Self::DataMoved { .. }
            | Self::FixedBackend { .. }
            | Self::ClusterFile { .. }
            | Self::NoClusterFile(_)
            | Self::NotListed(_)
            | Self::OtherClusterFile
            | Self::OtherId { .. }
            | Self::OtherHost { .. }
            | Self::OtherPort { .. }
            | Self::OtherMembers { .. }
            | Self::UpgradeUnfinished
            | Self::MembersChanged { .. }
            | Self::StillLegacy(_)
            | Self::Stranger { .. }
            | Self::UntrustedMember { .. }
            | Self::OutdatedFile(_)
            | Self::SuspectFile(_)
            | Self::LessProtection(_)
            | Self::UnlistedMembers(_)
            | Self::IdInUse(_)
            | Self::LeftBehind(_)
            | Self::ForeignAuthority
            | Self::AuthorityNotValid { .. }
            | Self::RotationUnfinished { .. }
            | Self::NotRotatable(..)
            | Self::TooManyInitialMembers => Exit::Config,
        };
        exit.code()
    }
}

/// One message for all of them.
pub(crate) fn message(refusals: &[Refusal]) -> String {
    if let [only] = refusals {
        return format!("{only}\nNothing was changed.");
    }
    let numbered = (1..).zip(refusals).map(|(n, it)| format!("\n({n}) {it}"));
    let numbered: String = numbered.collect();
    format!(
        "there are {} problems:{numbered}\nNothing was changed.",
        refusals.len()
    )
}
