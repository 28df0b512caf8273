//! Exit codes of all programs, from `sysexits.h`, so that a unit file can distinguish failures that
//! a restart may fix from those that it cannot.

use std::io::Write as _;

/// How a program ends.
///
/// The systemd unit lists [`Usage`](Self::Usage), [`Data`](Self::Data),
/// [`NoInput`](Self::NoInput), [`TargetExists`](Self::TargetExists),
/// [`Permission`](Self::Permission) and [`Config`](Self::Config) in
/// `RestartPreventExitStatus`: only an operator can fix those.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Exit {
    /// Done.
    Ok = 0,
    /// The command line is wrong (`EX_USAGE`).
    Usage = 64,
    /// The data is wrong: corrupt, mismatched, in conflict (`EX_DATAERR`).
    Data = 65,
    /// A file to read is missing, or data files were removed or replaced while they were in use
    /// (`EX_NOINPUT`).
    NoInput = 66,
    /// A bug in Aspen (`EX_SOFTWARE`).
    Software = 70,
    /// The target exists already (`EX_CANTCREAT`).
    TargetExists = 73,
    /// Input or output failed, or the disk is full (`EX_IOERR`).
    Io = 74,
    /// A temporary failure; try again later (`EX_TEMPFAIL`). For example, another process holds a
    /// lock, a node is unavailable, or a manual migration was stopped.
    TemporaryFailure = 75,
    /// Not permitted (`EX_NOPERM`).
    Permission = 77,
    /// The configuration is wrong (`EX_CONFIG`).
    Config = 78,
}

impl Exit {
    /// The number that the process exits with.
    #[must_use]
    pub fn code(self) -> u8 {
        self as u8
    }

    /// The exit code that fits an operating system error.
    #[must_use]
    pub fn of_io(error: &std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::PermissionDenied => Self::Permission,
            _ => Self::Io,
        }
    }
}

/// Parses the command line of this process. If there is nothing to run, prints help or an error.
///
/// # Errors
/// The exit code: [`Exit::Ok`] after `--help` or `--version`, [`Exit::Io`] if their text cannot be
/// written, [`Exit::Usage`] after an error.
pub fn command_line<A: clap::Parser>() -> Result<A, Exit> {
    A::try_parse().map_err(|error| {
        match error.print() {
            // If printing fails, there is still the exit code.
            _ if error.use_stderr() => Exit::Usage,
            Err(lost) if lost.kind() != std::io::ErrorKind::BrokenPipe => {
                let _ = writeln!(std::io::stderr(), "cannot write to standard output: {lost}");
                Exit::Io
            }
            _ => Exit::Ok,
        }
    })
}

/// Advice for the operator when binding a listener fails with `error`.
pub fn cannot_listen(error: &std::io::Error) -> &'static str {
    match error.kind() {
        std::io::ErrorKind::AddrInUse => {
            "stop the program that listens there, or take another port"
        }
        std::io::ErrorKind::AddrNotAvailable => {
            "give an address that this machine has (`ip address`), and configure that address before the node starts"
        }
        std::io::ErrorKind::PermissionDenied => {
            "use a port above 1023, or add these lines with `systemctl edit`: \
             AmbientCapabilities=CAP_NET_BIND_SERVICE, CapabilityBoundingSet=CAP_NET_BIND_SERVICE and PrivateUsers=no"
        }
        _ => "give another address",
    }
}

impl From<Exit> for std::process::ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}
