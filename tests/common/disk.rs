//! Small file systems that a test can fill or freeze without affecting other tests. Needs root.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};

use nix::sys::statvfs::statvfs;
use nix::unistd::Pid;

use super::fixture::{Scratch, scratch};
use super::memory::quick_dir;

/// The smallest allocation of all file systems here.
const BLOCK: u64 = 4096;
/// Bytes from the end at which filling goes on block by block.
const MARGIN: u64 = 256 << 10;

/// A mounted file system of its own, gone when dropped.
pub struct Disk {
    mounted: Scratch,
    /// The part of it that is used.
    path: PathBuf,
    /// The blocks of an ext4 disk. The kernel does not notice a write to them.
    pub image: Option<File>,
}

/// Whether this user may mount file systems and create networks; [`skip`](super::skip)s `test` if not.
/// In a container, even root usually may not.
pub fn is_root(test: &str) -> bool {
    /// The bit of `CAP_SYS_ADMIN`.
    const CAP_SYS_ADMIN: u64 = 1 << 21;
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let mut lines = status.lines();
    let rights = lines.find_map(|line| line.strip_prefix("CapEff:")).unwrap();
    let rights = u64::from_str_radix(rights.trim(), 16).unwrap();
    let may = nix::unistd::geteuid().is_root() && rights & CAP_SYS_ADMIN != 0;
    if !may {
        println!("left out: {test}");
        super::skip("root");
    }
    may
}

impl Disk {
    /// One in memory.
    pub fn tmpfs(bytes: u64) -> Self {
        let size = format!("size={bytes},mode=0755");
        Self::mount(&["-t", "tmpfs", "-o", &size, "tmpfs"], scratch())
    }

    /// One with blocks, extents and a journal.
    pub fn ext4(bytes: u64) -> Self {
        let images = Scratch::new(quick_dir());
        let image = images.join("image");
        File::create(&image).unwrap().set_len(bytes).unwrap();
        let mut mkfs = Command::new("mkfs.ext4");
        run(mkfs.args(["-q", "-m", "0"]).arg(&image));
        // The loop device keeps the image when its name is gone.
        let mut disk = Self::mount(&["-o", "loop", image.to_str().unwrap()], scratch());
        disk.image = File::options().read(true).write(true).open(image).ok();
        disk
    }

    /// One with a [`Quota`], where each page is written to a new place. It has to be btrfs: the quotas of
    /// ext4 and XFS are left out of small kernels, and ext4's do not bind root.
    pub fn btrfs(bytes: u64) -> Self {
        let images = Scratch::new(quick_dir());
        let image = images.join("image");
        File::create(&image).unwrap().set_len(bytes).unwrap();
        run(Command::new("mkfs.btrfs").arg("-q").arg(&image));
        let mut disk = Self::mount(&["-o", "loop", image.to_str().unwrap()], scratch());
        run(Command::new("btrfs")
            .args(["quota", "enable"])
            .arg(disk.path()));
        // Changing the quota needs free space, so the quota covers a subvolume only.
        disk.path.push("limited");
        run(Command::new("btrfs")
            .args(["subvolume", "create"])
            .arg(disk.path()));
        disk
    }

    /// A FUSE file system. Like NFS, it supports `rename`, but not `RENAME_NOREPLACE`.
    pub fn fuse() -> Self {
        Self::bindfs(&[])
    }

    /// One on which the mount options fix the modes and `chmod` fails, as on CIFS or FAT.
    pub fn without_modes() -> Self {
        Self::bindfs(&["--chmod-deny", "--create-with-perms=a+r"])
    }

    /// A FUSE file system that does not support shared `mmap`.
    pub fn without_shared_memory() -> Self {
        Self::bindfs(&["-o", "direct_io"])
    }

    fn bindfs(options: &[&str]) -> Self {
        let dir = scratch();
        run(Command::new("bindfs").args(options).args([&*dir, &*dir]));
        Self::mounted(dir)
    }

    /// The quota of a disk that [`Self::btrfs`] made.
    pub fn quota(&self) -> Quota {
        Quota(self.mounted.to_path_buf())
    }

    fn mount(arguments: &[&str], dir: Scratch) -> Self {
        run(Command::new("mount").args(arguments).arg(&*dir));
        Self::mounted(dir)
    }

    fn mounted(dir: Scratch) -> Self {
        let path = dir.to_path_buf();
        Self {
            mounted: dir,
            path,
            image: None,
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Bind-mounts this disk's file `name` at `at`, until the result is dropped.
    pub fn bind(&self, name: &str, at: &Path) -> BindMount {
        BindMount::new(&self.path().join(name), at)
    }

    /// Remounts it read-only.
    pub fn make_read_only(&self) {
        let mut mount = Command::new("mount");
        run(mount.args(["-o", "remount,ro"]).arg(self.path()));
    }

    /// Blocks all writes until the result is dropped. Does not work on tmpfs.
    pub fn freeze(&self) -> Frozen {
        // It thaws the file system also when this process is killed: its input ends then.
        let script = "fsfreeze -f \"$0\" && echo && cat >/dev/null; fsfreeze -u \"$0\"";
        let mut shell = Command::new("setsid");
        shell.args(["sh", "-c", script]).arg(self.path());
        shell.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut thawer = shell.spawn().unwrap();
        let frozen = thawer.stdout.take().unwrap().read(&mut [0]).unwrap();
        assert_eq!(frozen, 1, "cannot freeze {}", self.path().display());
        Frozen(thawer)
    }

    /// Bytes free for anybody.
    pub fn free(&self) -> u64 {
        let stat = statvfs(self.path()).unwrap();
        stat.blocks_available() * stat.fragment_size()
    }

    /// Fills the disk until `bytes` are free, or a few blocks fewer. Removes earlier fillers first.
    pub fn leave_free(&self, bytes: u64) {
        self.free_up();
        let free = self.free();
        assert!(bytes <= free, "only {free} bytes are free");
        self.take_all_but(bytes);
        let free = self.free();
        assert!(free <= bytes, "{free} bytes are still free");
    }

    /// Uses up inodes until only `files` more can be created. Removes earlier fillers first. Not
    /// for tmpfs, which has millions.
    pub fn leave_inodes(&self, files: u64) {
        self.free_up();
        let dir = self.path().join("fillers");
        std::fs::create_dir(&dir).unwrap();
        let free = || statvfs(self.path()).unwrap().files_available();
        for n in files..free() {
            File::create(dir.join(n.to_string())).unwrap();
        }
        assert_eq!(free(), files);
    }

    /// Fills the disk completely, as another program might while a test runs.
    pub fn fill(&self) {
        self.take_all_but(0);
    }

    fn take_all_but(&self, bytes: u64) {
        let path = self.path().join("filler");
        let filler = File::options()
            .append(true)
            .create(true)
            .open(path)
            .unwrap();
        let (mut length, mut most) = (filler.metadata().unwrap().len(), u64::MAX);
        // Block by block towards the end: the file system takes some for itself.
        while self.free() > bytes && most >= BLOCK {
            let step = self.free().saturating_sub(bytes + MARGIN);
            let step = step.clamp(BLOCK, most.max(BLOCK));
            if !allocate(&filler, length, step) {
                most = step / 2;
            }
            length += step;
        }
    }

    /// Removes the fillers.
    pub fn free_up(&self) {
        let _ = std::fs::remove_file(self.path().join("filler"));
        let _ = std::fs::remove_dir_all(self.path().join("fillers"));
    }
}

/// A limit on the total size of a disk's files, for all users.
pub struct Quota(PathBuf);

impl Quota {
    /// Sets the limit: a size such as `64M`, or `none`.
    pub fn set(&self, most: &str) {
        // The quota group of the first subvolume.
        const LIMITED: &str = "0/256";
        let mut limit = Command::new("btrfs");
        run(limit.args(["qgroup", "limit", most, LIMITED]).arg(&self.0));
    }
}

/// False when the disk is full.
fn allocate(file: &File, offset: u64, length: u64) -> bool {
    use nix::fcntl::{FallocateFlags, fallocate};
    let (offset, length) = (offset.try_into().unwrap(), length.try_into().unwrap());
    match fallocate(file, FallocateFlags::empty(), offset, length) {
        Ok(()) => true,
        Err(nix::Error::ENOSPC) => false,
        Err(error) => panic!("cannot fill the disk: {error}"),
    }
}

/// A file system that takes no writes.
pub struct Frozen(Child);

impl Drop for Frozen {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        let _ = self.0.wait();
    }
}

/// An `strace` that injects faults into system calls until it is dropped.
pub struct FaultyDisk(Child);

/// Delays each of the system `calls` by `time`, until the result is dropped. Affects the threads
/// `names` of the process, or all threads if `names` is empty.
pub fn slow(pid: Pid, names: &[&str], calls: &str, time: Duration) -> FaultyDisk {
    let delay = format!("delay_enter={}", time.as_micros());
    inject_fault(pid, names, calls, &delay, None)
}

/// Like [`slow`], with any fault that `strace` can inject, on one `file` or on all.
pub fn inject_fault(
    pid: Pid,
    names: &[&str],
    calls: &str,
    what: &str,
    file: Option<&Path>,
) -> FaultyDisk {
    let mut strace = Command::new("strace");
    if let Some(file) = file {
        strace.arg("-P").arg(file);
    }
    let inject = format!("inject={calls}:{what}");
    strace.args(["-qq", "-o", "/dev/null", "-e", &format!("trace={calls}")]);
    strace.args(["-e", &inject]);
    let mut found = Vec::new();
    if names.is_empty() {
        strace.arg("-fp").arg(pid.to_string());
    }
    for task in std::fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
        let task = task.unwrap();
        let name = std::fs::read_to_string(task.path().join("comm")).unwrap_or_default();
        if names.contains(&name.trim()) {
            strace.arg("-p").arg(task.file_name());
        } else if !names.is_empty() {
            continue;
        }
        found.push(task.path().join("status"));
    }
    assert!(
        names.is_empty() || found.len() == names.len(),
        "no threads {names:?}"
    );
    let mut faulty = FaultyDisk(strace.spawn().unwrap());
    let is_traced = |status: &PathBuf| {
        // A thread that has ended is not waited for.
        let status = std::fs::read_to_string(status).unwrap_or_default();
        !status.lines().any(|line| line == "TracerPid:\t0")
    };
    while !found.iter().all(is_traced) {
        assert_eq!(faulty.0.try_wait().unwrap(), None, "strace ended");
        std::thread::sleep(Duration::from_millis(5));
    }
    faulty
}

impl Drop for FaultyDisk {
    fn drop(&mut self) {
        // SIGINT makes `strace` detach from the threads.
        let _ = kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGINT);
        let _ = self.0.wait();
    }
}

/// A file or directory that is mounted in another one's place, until this is dropped.
pub struct BindMount(PathBuf);

impl BindMount {
    pub fn new(source: &Path, at: &Path) -> Self {
        run(Command::new("mount").arg("--bind").args([source, at]));
        Self(at.to_owned())
    }
}

impl Drop for BindMount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Also when a test fails while files are open.
        let _ = Command::new("umount")
            .arg("-l")
            .arg(&*self.mounted)
            .status();
    }
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}
