//! The files and sockets that another process has open.

use std::net::SocketAddr;
use std::path::PathBuf;

use procfs::net::TcpState;
use procfs::process::{FDTarget, Process};

#[derive(Default)]
pub struct OpenFiles {
    pub paths: Vec<PathBuf>,
    socket_inodes: Vec<u64>,
}

impl OpenFiles {
    /// `None` if the process has ended, or this user may not look into it.
    pub fn of(process: &Process) -> Option<Self> {
        let mut open = Self::default();
        for descriptor in process.fd().ok()?.flatten() {
            match descriptor.target {
                FDTarget::Path(path) => open.paths.push(path),
                FDTarget::Socket(inode) => open.socket_inodes.push(inode),
                _ => {}
            }
        }
        Some(open)
    }

    /// The addresses of those TCP sockets that listen.
    pub fn listening(&self, process: &Process) -> Vec<SocketAddr> {
        let tables = [process.tcp(), process.tcp6()];
        let entries = tables.into_iter().flatten().flatten();
        let own = entries.filter(|entry| {
            entry.state == TcpState::Listen && self.socket_inodes.contains(&entry.inode)
        });
        own.map(|entry| entry.local_address).collect()
    }
}
