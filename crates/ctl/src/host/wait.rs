//! The wait for a cluster, or for another command.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::error::CtlError;
use crate::output;
use aspen_base::os::exit::Exit;

/// How long a member waits for the others: an operator may be going from machine to machine.
pub(super) const MEMBERS_TIMEOUT: Duration = Duration::from_mins(10);
/// From then on, the operator is told why the command waits.
pub(super) const NOTICE_DELAY: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(300);

/// Waits for the other members.
pub(super) fn for_members<T>(attempt: impl FnMut() -> Result<T, CtlError>) -> Result<T, CtlError> {
    let what = if output::is_report() {
        "the other members"
    } else {
        "the other members. Run the command there too, if you have not"
    };
    wait_for(what, MEMBERS_TIMEOUT, attempt)
}

/// Repeats `attempt` until it succeeds, or fails for a reason that will not pass.
pub(super) fn wait_for<T>(
    what: &str,
    limit: Duration,
    mut attempt: impl FnMut() -> Result<T, CtlError>,
) -> Result<T, CtlError> {
    let began = Instant::now();
    let mut has_reported = false;
    loop {
        let error = match attempt() {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        // Members change one at a time, and an election or a member that starts late refuses a change.
        let is_conflict = matches!(error, CtlError::Refused { status: 409, .. })
            && began.elapsed() < 3 * NOTICE_DELAY;
        let may_pass = matches!(error, CtlError::NoResponse(_))
            || error.exit() == Exit::TemporaryFailure.code();
        if !(may_pass || is_conflict) || began.elapsed() > limit {
            return Err(error);
        }
        if !has_reported && began.elapsed() > NOTICE_DELAY {
            output::progress(&format!("Waiting for {what}. So far: {error}"));
            has_reported = true;
        }
        sleep(PAUSE);
        if is_abandoned() {
            return Err(error);
        }
    }
}

/// Whether the `--via` that runs this command was interrupted. ssh passes no signal on. The command then
/// carries on with its steps, so that its node serves, but it must not hold the lock only to wait.
pub(super) fn is_abandoned() -> bool {
    output::is_report() && output::is_closed()
}
