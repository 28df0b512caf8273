//! Small file systems for root: what is full there is full for nobody else.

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

/// What all file systems here allocate at least.
const BLOCK: u64 = 4096;
/// Bytes from the end at which filling goes on block by block.
const MARGIN: u64 = 256 << 10;

/// A mounted file system of its own, gone when dropped.
pub(crate) struct Disk {
    mounted: Scratch,
    /// The part of it that is used.
    path: PathBuf,
}

/// Whether this user may mount file systems and make networks; says that `test` is
/// left out if not. In a container not even root may, as a rule.
pub(crate) fn is_root(test: &str) -> bool {
    /// The bit of `CAP_SYS_ADMIN`.
    const ADMINISTRATOR: u64 = 1 << 21;
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let mut lines = status.lines();
    let rights = lines.find_map(|line| line.strip_prefix("CapEff:")).unwrap();
    let rights = u64::from_str_radix(rights.trim(), 16).unwrap();
    let may = nix::unistd::geteuid().is_root() && rights & ADMINISTRATOR != 0;
    if !may {
        super::skip(&format!("root that may mount file systems: {test}"));
    }
    may
}

impl Disk {
    /// One in memory.
    pub(crate) fn tmpfs(bytes: u64) -> Self {
        let size = format!("size={bytes},mode=0755");
        Self::mount(&["-t", "tmpfs", "-o", &size, "tmpfs"], scratch())
    }

    /// One with blocks, extents and a journal.
    pub(crate) fn ext4(bytes: u64) -> Self {
        let images = Scratch::new(quick_dir());
        let image = images.join("image");
        File::create(&image).unwrap().set_len(bytes).unwrap();
        let mut mkfs = Command::new("mkfs.ext4");
        run(mkfs.args(["-q", "-m", "0"]).arg(&image));
        // The loop device keeps the image when its name is gone.
        Self::mount(&["-o", "loop", image.to_str().unwrap()], scratch())
    }

    /// One with a [`Quota`], where each page is written to a new place. It has to be btrfs: the quotas of
    /// ext4 and XFS are left out of small kernels, and ext4's do not bind root.
    pub(crate) fn btrfs(bytes: u64) -> Self {
        let images = Scratch::new(quick_dir());
        let image = images.join("image");
        File::create(&image).unwrap().set_len(bytes).unwrap();
        run(Command::new("mkfs.btrfs").arg("-q").arg(&image));
        let mut disk = Self::mount(&["-o", "loop", image.to_str().unwrap()], scratch());
        run(Command::new("btrfs")
            .args(["quota", "enable"])
            .arg(disk.path()));
        // Whoever changes the quota needs some room, and has it outside of this part.
        disk.path.push("limited");
        run(Command::new("btrfs")
            .args(["subvolume", "create"])
            .arg(disk.path()));
        disk
    }

    /// One that a program serves. As on NFS, it can rename a file, and not refuse to replace another.
    pub(crate) fn of_a_program() -> Self {
        Self::served(&[])
    }

    /// One whose mount says who may read a file, as with CIFS or FAT, and lets nobody change that.
    pub(crate) fn without_modes() -> Self {
        Self::served(&["--chmod-deny", "--create-with-perms=a+r"])
    }

    /// One that a program serves, and that maps no file into the memory of several processes.
    pub(crate) fn without_shared_memory() -> Self {
        Self::served(&["-o", "direct_io"])
    }

    fn served(options: &[&str]) -> Self {
        let dir = scratch();
        run(Command::new("bindfs").args(options).args([&*dir, &*dir]));
        Self::mounted(dir)
    }

    /// The quota of all files, of one that has any.
    pub(crate) fn quota(&self) -> Quota {
        Quota(self.mounted.to_path_buf())
    }

    fn mount(arguments: &[&str], dir: Scratch) -> Self {
        run(Command::new("mount").args(arguments).arg(&*dir));
        Self::mounted(dir)
    }

    fn mounted(dir: Scratch) -> Self {
        let path = dir.to_path_buf();
        Self { mounted: dir, path }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Has `at`, a file elsewhere, be the file `name` of this disk until the answer is dropped.
    pub(crate) fn bind(&self, name: &str, at: &Path) -> Bound {
        run(Command::new("mount")
            .arg("--bind")
            .arg(self.path().join(name))
            .arg(at));
        Bound(at.to_owned())
    }

    /// Lets nobody write any more.
    pub(crate) fn make_read_only(&self) {
        let mut mount = Command::new("mount");
        run(mount.args(["-o", "remount,ro"]).arg(self.path()));
    }

    /// Has whoever writes to it wait until the answer is dropped. Not one in memory.
    pub(crate) fn freeze(&self) -> Frozen {
        // It thaws the file system also when this process is killed: its input ends then.
        let script = "fsfreeze -f \"$0\" && echo && cat >/dev/null; fsfreeze -u \"$0\"";
        let mut shell = Command::new("setsid");
        shell.args(["sh", "-c", script]).arg(self.path());
        shell.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut thaws = shell.spawn().unwrap();
        let frozen = thaws.stdout.take().unwrap().read(&mut [0]).unwrap();
        assert_eq!(frozen, 1, "cannot freeze {}", self.path().display());
        Frozen(thaws)
    }

    /// Bytes free for anybody.
    pub(crate) fn free(&self) -> u64 {
        let stat = statvfs(self.path()).unwrap();
        stat.blocks_available() * stat.fragment_size()
    }

    /// Takes so much away that `bytes` are left, or a few blocks fewer; gives
    /// back first what was taken before.
    pub(crate) fn leave(&self, bytes: u64) {
        self.free_up();
        let free = self.free();
        assert!(bytes <= free, "only {free} bytes are free");
        self.take_all_but(bytes);
        let free = self.free();
        assert!(free <= bytes, "{free} bytes are still free");
    }

    /// Takes so many inodes away that `files` can still be made; gives back first what was taken
    /// before. Not one in memory, which has millions.
    pub(crate) fn leave_inodes(&self, files: u64) {
        self.free_up();
        let dir = self.path().join("fillers");
        std::fs::create_dir(&dir).unwrap();
        let free = || statvfs(self.path()).unwrap().files_available();
        for n in files..free() {
            File::create(dir.join(n.to_string())).unwrap();
        }
        assert_eq!(free(), files);
    }

    /// Leaves nothing, as another program may while a test runs.
    pub(crate) fn fill(&self) {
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

    /// Gives back what was taken.
    pub(crate) fn free_up(&self) {
        let _ = std::fs::remove_file(self.path().join("filler"));
        let _ = std::fs::remove_dir_all(self.path().join("fillers"));
    }
}

/// How much the files of a disk may take together, whoever writes them.
pub(crate) struct Quota(PathBuf);

impl Quota {
    /// So many bytes, such as `64M`, or `none` for as many as there are.
    pub(crate) fn set(&self, most: &str) {
        // The number of the first part that is made.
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
pub(crate) struct Frozen(Child);

impl Drop for Frozen {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        let _ = self.0.wait();
    }
}

/// Threads whose calls to the disk are not as they should be.
pub(crate) struct FaultyDisk(Child);

/// Has the threads `names` of a process, or all where none is named, wait for so long in each of
/// `calls`, until the answer is dropped.
pub(crate) fn slow(pid: Pid, names: &[&str], calls: &str, time: Duration) -> FaultyDisk {
    let delay = format!("delay_enter={}", time.as_micros());
    inject_fault(pid, names, calls, &delay, None)
}

/// The same with any trouble that `strace` can make, on one `file` or on all.
pub(crate) fn inject_fault(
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
        // Only then it lets go of the threads.
        let _ = kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGINT);
        let _ = self.0.wait();
    }
}

/// A file that lies on another disk.
pub(crate) struct Bound(PathBuf);

impl Drop for Bound {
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
