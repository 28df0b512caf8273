//! Keeps optional system calls from killing the process.
//!
//! A unit with `SystemCallFilter=` and without `SystemCallErrorNumber=` ends the process at the first
//! call that it does not allow. No handler can catch that, and a process cannot read its own filter. So a
//! call outside `@system-service`, or inside `@privileged` or `@resources`, must be guarded from here.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;

use nix::errno::Errno;
use nix::libc;
use nix::sched::{CloneFlags, clone};
use nix::sys::prctl;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use parking_lot::Mutex;

/// Enough for two system calls and a signal handler.
const CHILD_STACK_BYTES: usize = 128 << 10;

/// Whether a filter applies to this process. Most containers have one.
pub(crate) fn is_active() -> bool {
    // SAFETY: this option takes no argument, and changes nothing.
    unsafe { libc::prctl(libc::PR_GET_SECCOMP) > 0 }
}

/// Whether the process survives the system call `number`, whose first argument must be a descriptor.
///
/// Under a filter, a child process tries the call once. The kernel logs the death of that child, so ask
/// only if the call is likely to be useful.
pub(crate) fn survives(number: libc::c_long) -> io::Result<bool> {
    static TRIED: Mutex<Vec<(libc::c_long, bool)>> = Mutex::new(Vec::new());
    if !is_active() {
        return Ok(true);
    }
    let mut tried = TRIED.lock();
    if let Some((_, survived)) = tried.iter().find(|(call, _)| *call == number) {
        return Ok(*survived);
    }
    let survived = child_survives(number)?;
    tried.push((number, survived));
    Ok(survived)
}

fn child_survives(number: libc::c_long) -> io::Result<bool> {
    let child = Box::new(|| {
        // A core dump would hold keys and tokens.
        let _ = prctl::set_dumpable(false);
        // SAFETY: the descriptor is invalid, so the call has no effect.
        unsafe { libc::syscall(number, -1, 0, 0, 0) };
        0
    });
    let mut stack = vec![0; CHILD_STACK_BYTES];
    // Copies of the descriptors would keep files locked after this process has closed them.
    let flags = CloneFlags::CLONE_FILES;
    // SAFETY: the child has its own memory, stays within its stack, and neither allocates nor locks.
    let pid = unsafe { clone(child, &mut stack, flags, None) }?;
    loop {
        match waitpid(pid, Some(WaitPidFlag::__WALL)) {
            Err(Errno::EINTR) => {}
            status => return Ok(matches!(status?, WaitStatus::Exited(..))),
        }
    }
}

/// Gives `file` this owner and group. Fails with `EPERM` where the filter would kill the process.
pub fn fchown(file: &File, uid: u32, gid: u32) -> io::Result<()> {
    let present = file.metadata()?;
    let uid = (present.uid() != uid).then_some(uid);
    let gid = (present.gid() != gid).then_some(gid);
    if uid.is_none() && gid.is_none() {
        return Ok(());
    }
    if !survives(libc::SYS_fchown)? {
        return Err(Errno::EPERM.into());
    }
    std::os::unix::fs::fchown(file, uid, gid)
}
