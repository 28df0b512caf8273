//! Runs `aspen-node` as a process, and receives its notifications as a service manager does.

use std::ffi::OsStr;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsRawFd as _, IntoRawFd as _};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, bind, getsockname, setsockopt, socket, sockopt,
};
use nix::unistd::Pid;

use crate::paths::node_program;
use crate::probe::Probe;

/// A node that is silent for this long counts as hung: no test makes it wait a tenth of that.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The thread that reads standard error sends this when the process has exited.
const EXITED: &[u8] = b"gone";

/// How a node is to be started.
pub struct Launch {
    command: Command,
    notify: bool,
    reads_stderr: bool,
    probed: Option<SocketAddr>,
}

/// A node on `dir`, on a port of the kernel's choice, in an environment of its own.
pub fn node_on(dir: &Path) -> Launch {
    bare_node()
        .arguments(["--data-dir".as_ref(), dir.as_os_str()])
        .arguments(["--http-addr", "127.0.0.1:0"])
}

/// A node without arguments, and with only `PATH` in its environment.
pub fn bare_node() -> Launch {
    bare_node_of(Path::new(node_program()))
}

/// What a node dials in place of any address that is not a loopback address: fixtures store members
/// at 10.0.0.N, which may be real machines.
const OTHER_HOSTS: &str = "ASPEN_TEST_OTHER_HOSTS";

/// The same with the program of another release.
pub fn bare_node_of(program: &Path) -> Launch {
    static REFUSING: LazyLock<SocketAddr> = LazyLock::new(reserved_address);
    let mut command = Command::new(program);
    command.env_clear();
    command.env(OTHER_HOSTS, REFUSING.to_string());
    command.env("PATH", std::env::var_os("PATH").unwrap());
    Launch {
        command,
        notify: true,
        reads_stderr: true,
        probed: None,
    }
}

impl Launch {
    pub fn arguments<A: AsRef<OsStr>>(mut self, arguments: impl IntoIterator<Item = A>) -> Self {
        self.command.args(arguments);
        self
    }

    pub fn config(self, file: &Path) -> Self {
        self.arguments(["--config".as_ref(), file.as_os_str()])
    }

    pub fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.command.env(name, value);
        self
    }

    pub fn cwd(mut self, dir: &Path) -> Self {
        self.command.current_dir(dir);
        self
    }

    /// Starts the node through a wrapper: `words` come before its command line. The node is not
    /// probed, because the wrapper may slow it down.
    pub fn wrapped_in(mut self, words: &[&str]) -> Self {
        self.probed = None;
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).arg(self.command.get_program());
        command.args(self.command.get_args()).env_clear();
        let set = self.command.get_envs();
        command.envs(set.filter_map(|(name, value)| Some((name, value?))));
        if let Some(dir) = self.command.get_current_dir() {
            command.current_dir(dir);
        }
        self.command = command;
        self
    }

    /// Lets the node dial other hosts. Only for a network namespace of the test.
    pub fn reaching_other_hosts(mut self) -> Self {
        self.command.env_remove(OTHER_HOSTS);
        self
    }

    /// Without `NOTIFY_SOCKET`: the node sends no notifications.
    pub fn without_notify(mut self) -> Self {
        self.notify = false;
        self
    }

    /// Standard error is a pipe for a few lines only, and is not read until [`Node::end`].
    pub fn with_unread_stderr(mut self) -> Self {
        self.reads_stderr = false;
        self
    }

    /// Checks from the start that the API at `address` always answers: see [`Probe`].
    pub fn probed(mut self, address: SocketAddr) -> Self {
        self.probed = Some(address);
        self
    }

    /// Runs it with `--dry-run`.
    pub fn dry_run(mut self) -> crate::Run {
        crate::finished(&self.command.arg("--dry-run").output().unwrap())
    }

    pub fn start(mut self) -> Node {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        // The node may run as another user.
        for path in [dir.path(), &path] {
            use std::os::unix::fs::PermissionsExt;
            std::fs::set_permissions(path, PermissionsExt::from_mode(0o777)).unwrap();
        }
        if self.notify {
            self.command.env("NOTIFY_SOCKET", &path);
        }
        self.command.stdin(Stdio::null()).stdout(Stdio::null());
        let mut child = self.command.stderr(Stdio::piped()).spawn().unwrap();
        let mut stderr = child.stderr.take().unwrap();
        let (read, wait_to_read) = channel::<()>();
        let stderr_blocker = (!self.reads_stderr).then(|| {
            fcntl(&stderr, FcntlArg::F_SETPIPE_SZ(4096)).unwrap();
            read
        });
        let log = std::thread::spawn(move || {
            // Returns when the sender is dropped.
            let _ = wait_to_read.recv();
            let mut log = Vec::new();
            stderr.read_to_end(&mut log).unwrap();
            let notifier = UnixDatagram::unbound().unwrap();
            // The test may have gone by now.
            let _ = notifier.send_to(EXITED, &path);
            String::from_utf8(log).unwrap()
        });
        let mut node = Node {
            child,
            socket,
            log: Some(log),
            stderr_blocker,
            probe: None,
            notifications: Vec::new(),
            exited: false,
            _dir: dir,
        };
        if let Some(address) = self.probed {
            node.probe(address);
        }
        node
    }
}

/// A running node; killed when dropped.
pub struct Node {
    child: Child,
    socket: UnixDatagram,
    log: Option<JoinHandle<String>>,
    /// While this is held, standard error is not read.
    stderr_blocker: Option<Sender<()>>,
    probe: Option<Probe>,
    notifications: Vec<String>,
    exited: bool,
    _dir: tempfile::TempDir,
}

/// The exit status and output of a node.
#[derive(Debug)]
pub struct Ended {
    pub status: ExitStatus,
    /// Standard error.
    pub log: String,
    /// The messages to the service manager.
    pub notifications: Vec<String>,
}

impl Ended {
    /// The exit code; `None` after a signal.
    pub fn code(&self) -> Option<i32> {
        self.status.code()
    }

    /// Fails unless it exited with `code` and did not panic.
    pub fn with(self, code: i32) -> Self {
        assert_eq!(self.status.code(), Some(code), "{self:?}");
        self.assert_no_panic()
    }

    /// Fails unless it died of SIGKILL and did not panic before.
    pub fn killed(self) -> Self {
        use std::os::unix::process::ExitStatusExt as _;
        let signal = Signal::SIGKILL as i32;
        assert_eq!(self.status.signal(), Some(signal), "{self:?}");
        self.assert_no_panic()
    }

    fn assert_no_panic(self) -> Self {
        assert!(!self.log.contains("panicked at"), "{self:?}");
        self
    }
}

impl Node {
    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id().try_into().unwrap())
    }

    pub fn signal(&self, signal: Signal) {
        kill(self.pid(), signal).unwrap();
    }

    /// Checks from now on that the API at `address` always answers: see [`Probe`].
    pub fn probe(&mut self, address: SocketAddr) {
        self.probe = Some(Probe::of(self.pid(), address));
    }

    /// The next message to the service manager; `None` once the process is gone.
    pub fn next_notification(&mut self) -> Option<String> {
        if self.exited {
            return None;
        }
        let mut buffer = [0; 8192];
        let length = loop {
            match self.socket.recv(&mut buffer) {
                // Happens when the machine is suspended and resumed.
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => panic!("the node hangs: {error}; it sent {:?}", self.notifications),
                Ok(length) => break length,
            }
        };
        let message = &buffer[..length];
        if message == EXITED {
            self.exited = true;
            return None;
        }
        let message = String::from_utf8(message.to_vec()).unwrap();
        self.notifications.push(message.clone());
        Some(message)
    }

    /// The next message, if there is one within `time`.
    pub fn next_notification_within(&mut self, time: Duration) -> Option<String> {
        self.socket.set_read_timeout(Some(time)).unwrap();
        let mut buffer = [0; 8192];
        let received = self.socket.recv(&mut buffer);
        self.socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let message = &buffer[..received.ok()?];
        self.exited |= message == EXITED;
        (!self.exited).then(|| String::from_utf8(message.to_vec()).unwrap())
    }

    /// Waits for a notification that contains `word`; false if the process exits first.
    pub fn wait_for_notification(&mut self, word: &str) -> bool {
        while let Some(message) = self.next_notification() {
            if message.contains(word) {
                return true;
            }
        }
        false
    }

    /// Waits for `READY=1`, and returns the address of the API.
    pub fn ready(&mut self) -> SocketAddr {
        if !self.wait_for_notification("READY=1") {
            self.stderr_blocker = None;
            let log = self.log.take().unwrap().join().unwrap();
            panic!("ended before it was ready: {log}");
        }
        let last = self.notifications.last().unwrap();
        let (_, address) = last.trim_end().rsplit_once("://").unwrap();
        address.parse().unwrap()
    }

    /// Starts to read standard error.
    pub fn read_stderr(&mut self) {
        self.stderr_blocker = None;
    }

    /// Waits for the end.
    pub fn end(mut self) -> Ended {
        self.stderr_blocker = None;
        while self.next_notification().is_some() {}
        let status = self.child.wait().unwrap();
        let log = self.log.take().unwrap().join().unwrap();
        let notifications = std::mem::take(&mut self.notifications);
        Ended {
            status,
            log,
            notifications,
        }
    }

    /// Waits for the end, and reads nothing of the log before. Notifications are read: the kernel
    /// queues as few as ten.
    pub fn end_unread(mut self) -> Ended {
        while self.child.try_wait().unwrap().is_none() {
            let message = self.next_notification_within(Duration::from_millis(20));
            self.notifications.extend(message);
        }
        self.end()
    }

    /// Stops it as a service manager does, and waits for the end.
    pub fn stop(self) -> Ended {
        self.signal(Signal::SIGTERM);
        self.end()
    }

    /// Waits until it is ready, then stops it; it must end well.
    pub fn ready_then_stop(mut self) -> Ended {
        self.ready();
        self.stop().with(0)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Gone already in the good case.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// An address for a test that must know it before the node starts, or across a restart.
///
/// It is reserved until this process ends, by a socket that is bound and does not listen. The kernel
/// gives that port to nobody who asks for any port, and connections to it are refused; but a server
/// that names it and sets `SO_REUSEADDR`, as all of ours do, may listen there.
pub fn reserved_address() -> SocketAddr {
    let reserved = socket(
        AddressFamily::Inet,
        SockType::Stream,
        SockFlag::SOCK_CLOEXEC,
        None,
    );
    let reserved = reserved.unwrap();
    bind(reserved.as_raw_fd(), &SockaddrIn::new(127, 0, 0, 1, 0)).unwrap();
    // Only now: with this option, the kernel might have chosen the port of another reservation.
    setsockopt(&reserved, sockopt::ReuseAddr, &true).unwrap();
    getsockname::<SockaddrIn>(reserved.into_raw_fd())
        .unwrap()
        .into()
}

/// The second and third byte of a loopback network that only the caller uses. They are those of a
/// reserved port, which no other process has.
pub fn own_network() -> (u8, u8) {
    reserved_address().port().to_be_bytes().into()
}

/// Waits until somebody listens there.
pub fn until_listening(address: SocketAddr) {
    let since = Instant::now();
    while TcpStream::connect(address).is_err() {
        assert!(since.elapsed() < TIMEOUT, "nobody listens at {address}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// A response of the API.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// Names in lower case.
    pub headers: Vec<(String, String)>,
    pub body: String,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.headers.iter();
        headers
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap()
    }

    /// The code in a response that is an error.
    pub fn error_code(&self) -> String {
        let body = self.json();
        assert!(body["error"]["message"].is_string(), "{self:?}");
        body["error"]["code"].as_str().unwrap().to_owned()
    }
}

/// Asks for `target` (a path as it stands in the request line).
pub fn get(address: SocketAddr, target: &str) -> Response {
    request(address, "GET", target, &[("Host", "localhost")])
}

/// Asks with a method and headers; one response, then the connection is closed.
pub fn request(
    address: SocketAddr,
    method: &str,
    target: &str,
    headers: &[(&str, &str)],
) -> Response {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let headers: String = headers
        .iter()
        .map(|(n, v)| format!("{n}: {v}\r\n"))
        .collect();
    write!(
        stream,
        "{method} {target} HTTP/1.1\r\n{headers}Connection: close\r\n\r\n"
    )
    .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    parse(&response)
}

/// Sends JSON; one response, then the connection is closed.
pub fn send(address: SocketAddr, method: &str, target: &str, body: &str) -> Response {
    let json = "application/json";
    let (head, bytes) = exchange(address, method, target, &[("Content-Type", json)], body);
    let response = format!("{head}\r\n\r\n{}", String::from_utf8(bytes).unwrap());
    parse(&response)
}

/// Sends a body with headers of choice; the response's head, and its body whatever it is.
pub fn exchange(
    address: SocketAddr,
    method: &str,
    target: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> (String, Vec<u8>) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let headers = headers.iter().map(|(n, v)| format!("{n}: {v}\r\n"));
    let (headers, length) = (headers.collect::<String>(), body.len());
    let head = format!(
        "{method} {target} HTTP/1.1\r\nHost: localhost\r\n{headers}\
         Content-Length: {length}\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).unwrap();
    // A request that is refused by its head may be answered and closed before this.
    let _ = stream.write_all(body.as_bytes());
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    let end = response
        .windows(4)
        .position(|four| four == b"\r\n\r\n")
        .unwrap();
    let body = response.split_off(end + 4);
    response.truncate(end);
    (String::from_utf8(response).unwrap(), body)
}

/// Parses a response that is complete.
pub fn parse(response: &str) -> Response {
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let mut lines = head.lines();
    let status = lines.next().unwrap().split(' ').nth(1).unwrap();
    let headers = lines.map(|line| {
        let (name, value) = line.split_once(": ").unwrap();
        (name.to_ascii_lowercase(), value.to_owned())
    });
    Response {
        status: status.parse().unwrap(),
        headers: headers.collect(),
        body: body.to_owned(),
    }
}
