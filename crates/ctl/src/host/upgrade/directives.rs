//! What becomes of each setting of a legacy unit. None is dropped without a word.
//!
//! The lists cover `systemd.unit`, `systemd.service`, `systemd.exec`, `systemd.kill` and
//! `systemd.resource-control`. A setting that is in none, such as one of a later systemd, is named in the
//! plan. That is also the right outcome for commands, conditions, and limits that were made for the legacy
//! program, such as `TasksMax=` or `ExecPaths=`: only the operator knows whether they still apply.

use std::net::IpAddr;

use crate::host::systemd::unit_file::{Directive, UnitSettings};

/// These name paths, or a unit by `%n`, so their text counts. systemd is asked for all other dependencies.
const CARRIED_DEPENDENCIES: &str = "RequiresMountsFor WantsMountsFor OnFailure";
/// Which files and which network the node sees.
const CARRIED_ACCESS: &str = "\
    IPAddressAllow IPAddressDeny IPIngressFilterPath IPEgressFilterPath BPFProgram NFTSet \
    SocketBindAllow SocketBindDeny RestrictNetworkInterfaces InaccessiblePaths \
    InaccessibleDirectories TemporaryFileSystem BindPaths BindReadOnlyPaths";
/// Its share of the machine.
const CARRIED_RESOURCES: &str = "\
    Slice Nice OOMScoreAdjust CPUWeight StartupCPUWeight CPUShares StartupCPUShares CPUQuota \
    CPUQuotaPeriodSec CPUAffinity AllowedCPUs StartupAllowedCPUs CPUSchedulingPolicy \
    CPUSchedulingPriority CPUSchedulingResetOnFork NUMAPolicy NUMAMask AllowedMemoryNodes \
    StartupAllowedMemoryNodes MemoryMin MemoryLow MemoryHigh MemoryMax MemoryLimit MemorySwapMax \
    IOWeight StartupIOWeight IODeviceWeight IOReadBandwidthMax IOWriteBandwidthMax IOReadIOPSMax \
    IOWriteIOPSMax IODeviceLatencyTargetSec IOSchedulingClass IOSchedulingPriority BlockIOWeight \
    StartupBlockIOWeight BlockIODeviceWeight BlockIOReadBandwidth BlockIOWriteBandwidth \
    ManagedOOMSwap ManagedOOMMemoryPressure ManagedOOMMemoryPressureLimit ManagedOOMPreference";

/// The upgrade reads the node's settings, data and dependencies through these, and the plan shows the result.
const TRANSLATED: &str = "\
    ExecStart ExecSearchPath WorkingDirectory Environment EnvironmentFile PassEnvironment \
    UnsetEnvironment User Group SupplementaryGroups DynamicUser StateDirectory StateDirectoryMode \
    AmbientCapabilities WantedBy RequiredBy DefaultInstance After Before Wants Requires Requisite \
    BindsTo PartOf Upholds Conflicts PropagatesStopTo StopPropagatedFrom";
/// How the legacy program is started, watched, stopped and logged. The packaged unit has its own way.
const HARMLESS_SUPERVISION: &str = "\
    Description Documentation DefaultDependencies CollectMode SourcePath StartLimitInterval \
    StartLimitIntervalSec StartLimitBurst Type ExitType NotifyAccess PIDFile GuessMainPID \
    RemainAfterExit PermissionsStartOnly ExecReload Restart RestartSec RestartSteps \
    RestartMaxDelaySec RestartPreventExitStatus RestartForceExitStatus SuccessExitStatus \
    TimeoutSec TimeoutStartSec TimeoutStopSec TimeoutAbortSec TimeoutStartFailureMode \
    TimeoutStopFailureMode TimeoutCleanSec WatchdogSec FileDescriptorStoreMax NonBlocking KillMode \
    KillSignal RestartKillSignal FinalKillSignal WatchdogSignal SendSIGHUP SendSIGKILL \
    IgnoreSIGPIPE UMask LimitNOFILE LimitCORE SyslogIdentifier SyslogFacility SyslogLevel \
    SyslogLevelPrefix RuntimeDirectory RuntimeDirectoryMode RuntimeDirectoryPreserve \
    CacheDirectory CacheDirectoryMode LogsDirectory LogsDirectoryMode ConfigurationDirectory \
    ConfigurationDirectoryMode CPUAccounting MemoryAccounting TasksAccounting IOAccounting \
    BlockIOAccounting IPAccounting";
/// The packaged unit has a sandbox that does the same, or more.
const HARMLESS_HARDENING: &str = "\
    ProtectSystem ProtectHome ReadWritePaths ReadOnlyPaths ReadWriteDirectories \
    ReadOnlyDirectories PrivateTmp PrivateDevices PrivateUsers PrivateIPC PrivateMounts MountFlags \
    DevicePolicy DeviceAllow ProtectHostname ProtectClock ProtectKernelTunables \
    ProtectKernelModules ProtectKernelLogs ProtectControlGroups ProtectProc NoNewPrivileges \
    CapabilityBoundingSet SecureBits RestrictAddressFamilies RestrictNamespaces RestrictRealtime \
    RestrictSUIDSGID LockPersonality MemoryDenyWriteExecute RemoveIPC KeyringMode \
    SystemCallArchitectures SystemCallFilter SystemCallErrorNumber";

/// The node has other files or another network than the machine, and so than `aspenctl`.
const REFUSED: &str = "\
    RootDirectory RootImage MountImages ExtensionImages ExtensionDirectories PrivateNetwork \
    NetworkNamespacePath JoinsNamespaceOf";

/// The variables that systemd gives to any service.
const USUAL_VARIABLES: &str = "\
    PATH HOME USER LOGNAME SHELL LANG LANGUAGE TERM INVOCATION_ID JOURNAL_STREAM SYSTEMD_EXEC_PID \
    MEMORY_PRESSURE_WATCH MEMORY_PRESSURE_WRITE STATE_DIRECTORY RUNTIME_DIRECTORY CACHE_DIRECTORY \
    LOGS_DIRECTORY CONFIGURATION_DIRECTORY";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    CarriedOver,
    Harmless,
    Named,
    Refused,
}

/// The settings of a legacy unit, without the harmless ones.
#[derive(Debug, Default)]
pub(in crate::host) struct SortedDirectives {
    /// As the packaged service must have them.
    pub(in crate::host) carried_over: Vec<Directive>,
    pub(super) named: Vec<Directive>,
    pub(super) refused: Vec<Directive>,
}

fn is_in(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|listed| listed == name)
}

/// `listen` is the address of the node's API.
pub(in crate::host) fn sort(
    unit: &str,
    settings: &UnitSettings,
    listen: IpAddr,
) -> SortedDirectives {
    let mut sorted = SortedDirectives::default();
    for directive in settings.effective() {
        match outcome(directive, settings) {
            // Its `%n` is meant for the unit that fails.
            Outcome::CarriedOver if directive.name == "OnFailure" => {
                sorted.carried_over.push(directive.clone())
            }
            Outcome::CarriedOver => sorted.carried_over.push(directive.as_in(unit)),
            Outcome::Harmless => {}
            Outcome::Named => sorted.named.push(directive.clone()),
            Outcome::Refused => sorted.refused.push(directive.clone()),
        }
    }
    if let Some(filter) = settings.last("IPAddressDeny") {
        // Otherwise `aspenctl` on this machine could not reach the node.
        let mut value = "localhost".to_owned();
        if !listen.is_unspecified() && !listen.is_loopback() {
            value += &format!(" {listen}");
        }
        let name = "IPAddressAllow".to_owned();
        let allowed = Directive {
            name,
            value,
            ..filter.clone()
        };
        if !sorted.carried_over.contains(&allowed) {
            sorted.carried_over.push(allowed);
        }
    }
    sorted
}

fn outcome(directive: &Directive, settings: &UnitSettings) -> Outcome {
    let name = directive.name.as_str();
    let value = directive.value.as_str();
    let is_listed = |lists: &[&str]| lists.iter().any(|list| is_in(list, name));
    match name {
        "PrivateNetwork"
            if settings
                .last(name)
                .is_some_and(|last| is_false(&last.value)) =>
        {
            Outcome::Harmless
        }
        "BindPaths" | "BindReadOnlyPaths" if moves_a_path(value) => Outcome::Refused,
        "StandardInput" if value == "null" => Outcome::Harmless,
        "StandardOutput" | "StandardError" if is_in("journal syslog inherit null", value) => {
            Outcome::Harmless
        }
        _ if is_in(REFUSED, name) => Outcome::Refused,
        _ if is_listed(&[CARRIED_DEPENDENCIES, CARRIED_ACCESS, CARRIED_RESOURCES]) => {
            Outcome::CarriedOver
        }
        _ if is_listed(&[TRANSLATED, HARMLESS_SUPERVISION, HARMLESS_HARDENING]) => {
            Outcome::Harmless
        }
        _ => Outcome::Named,
    }
}

fn is_false(value: &str) -> bool {
    is_in("no n false f off 0", &value.to_ascii_lowercase())
}

/// Whether a list of `SOURCE[:DESTINATION[:OPTIONS]]` shows a file under another path.
fn moves_a_path(mounts: &str) -> bool {
    mounts.split_whitespace().any(|mount| {
        let mut parts = mount
            .split(':')
            .map(|part| part.trim_matches(['-', '"', '\'', '/']));
        let source = parts.next();
        parts
            .next()
            .is_some_and(|destination| Some(destination) != source)
    })
}

/// Those of a unit's variables that the service does not get, and that are no settings of a node.
pub(super) fn other_variables<'a>(names: impl Iterator<Item = &'a String>) -> Vec<&'a str> {
    let is_other = |name: &&str| {
        !is_in(USUAL_VARIABLES, name) && !name.starts_with("ASPEN_") && !name.starts_with("LC_")
    };
    names.map(String::as_str).filter(is_other).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn sorted(lines: &str, listen: [u8; 4]) -> [String; 3] {
        let settings = UnitSettings::parse(&format!("[Service]\n{}", lines.replace(", ", "\n")));
        let sorted = sort("kv@7.service", &settings, listen.into());
        [sorted.carried_over, sorted.named, sorted.refused]
            .map(|list| Vec::from_iter(list.iter().map(ToString::to_string)).join(", "))
    }

    #[test]
    fn each_setting_is_carried_over_harmless_named_or_refused() {
        for (lines, expected) in [
            (
                "Restart=always, PrivateTmp=yes, StandardOutput=journal",
                ["", "", ""],
            ),
            (
                "MemoryMax=1G, RequiresMountsFor=/srv/%i",
                ["MemoryMax=1G, RequiresMountsFor=/srv/7", "", ""],
            ),
            (
                "OnFailure=mail@%n.service",
                ["OnFailure=mail@%n.service", "", ""],
            ),
            (
                "IPAddressDeny=any",
                [
                    "IPAddressDeny=any, IPAddressAllow=localhost 10.0.0.1",
                    "",
                    "",
                ],
            ),
            (
                "ExecStopPost=a, OfLaterSystemd=1",
                ["", "ExecStopPost=a, OfLaterSystemd=1", ""],
            ),
            (
                "StandardOutput=append:/log",
                ["", "StandardOutput=append:/log", ""],
            ),
            (
                "BindPaths=/a -/b:/b/:rbind",
                ["BindPaths=/a -/b:/b/:rbind", "", ""],
            ),
            ("BindPaths=/a /b:/c", ["", "", "BindPaths=/a /b:/c"]),
            ("PrivateNetwork=true", ["", "", "PrivateNetwork=true"]),
            ("PrivateNetwork=yes, PrivateNetwork=No", ["", "", ""]),
            (
                "RootDirectory=/jail, RootDirectory=, ExecStop=a, ExecStop=",
                ["", "", ""],
            ),
        ] {
            assert_eq!(sorted(lines, [10, 0, 0, 1]), expected, "{lines}");
        }
    }

    #[test]
    fn no_setting_is_in_two_lists() {
        let lists = [
            CARRIED_DEPENDENCIES,
            CARRIED_ACCESS,
            CARRIED_RESOURCES,
            TRANSLATED,
            HARMLESS_SUPERVISION,
            HARMLESS_HARDENING,
            REFUSED,
        ];
        let mut seen = BTreeSet::new();
        for name in lists.iter().flat_map(|list| list.split_whitespace()) {
            assert!(seen.insert(name), "{name}");
        }
    }
}
