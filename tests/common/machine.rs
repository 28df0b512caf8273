//! How long the machine stands still. It has few cores, many tests run on it at once, and whoever
//! lends it may stop it for a while: nobody can be quick then.
//!
//! Two threads measure it as long as the program of tests runs. One sleeps for a moment, asks the
//! other, which does nothing but answer, and notes how late it is with that.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

/// How long it sleeps.
const BEAT: Duration = Duration::from_millis(50);
/// How many measurements are kept: those of some minutes.
const KEPT: usize = 10_000;

struct Beats {
    /// When the one began that is under way.
    began: Instant,
    /// When the others ended, and how late.
    ended: VecDeque<(Instant, Duration)>,
}

static BEATS: LazyLock<Mutex<Beats>> = LazyLock::new(|| {
    std::thread::spawn(beat);
    Mutex::new(Beats {
        began: Instant::now(),
        ended: VecDeque::new(),
    })
});

/// Measures a time, and how much of it the machine stood still.
#[derive(Clone, Copy)]
pub(crate) struct Stopwatch {
    began: Instant,
    stolen: Duration,
}

impl Stopwatch {
    pub(crate) fn start() -> Self {
        LazyLock::force(&BEATS);
        Self {
            began: Instant::now(),
            stolen: stolen(),
        }
    }

    /// All of the time.
    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// The part that the machine is to blame for.
    pub(crate) fn stalls(&self) -> Duration {
        let beats = BEATS.lock().unwrap();
        let now = Instant::now();
        let under_way = now.saturating_duration_since(beats.began);
        let under_way = (now, under_way.saturating_sub(BEAT));
        let ended = beats.ended.iter().rev();
        let since = ended.take_while(|(ended, _)| *ended > self.began);
        // What lies before does not count.
        let late = since
            .chain([&under_way])
            .map(|(ended, late)| (*late).min(ended.saturating_duration_since(self.began)));
        late.sum::<Duration>()
            .max(stolen().saturating_sub(self.stolen))
    }
}

/// Goes on whatever fails: who waits for it would take that for a stall without end.
fn beat() {
    let server = TcpListener::bind("127.0.0.1:0").and_then(|server| {
        let address = server.local_addr()?;
        std::thread::spawn(move || echo(&server));
        Ok(address)
    });
    let mut began = Instant::now();
    loop {
        std::thread::sleep(BEAT);
        if let Ok(address) = &server {
            let _ = answered(*address);
        }
        let ended = Instant::now();
        let late = (ended - began).saturating_sub(BEAT);
        let mut beats = BEATS.lock().unwrap();
        if beats.ended.len() == KEPT {
            beats.ended.pop_front();
        }
        beats.ended.push_back((ended, late));
        beats.began = ended;
        began = ended;
    }
}

fn echo(server: &TcpListener) {
    while let Ok((mut client, _)) = server.accept() {
        let mut byte = [0];
        let _ = client
            .read_exact(&mut byte)
            .and_then(|()| client.write_all(&byte));
    }
}

fn answered(server: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect(server)?;
    stream.write_all(&[1])?;
    stream.read_exact(&mut [0])
}

/// For how long the host has given this machine's processors to others, since it runs.
fn stolen() -> Duration {
    const TICK: Duration = Duration::from_millis(10);
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let ticks = stat.split_whitespace().nth(8);
    TICK * ticks.and_then(|ticks| ticks.parse().ok()).unwrap_or(0)
}
