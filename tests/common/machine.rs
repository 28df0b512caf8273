//! Measures how long the machine stalls, so that tests of latency can subtract that time. The
//! machine has few cores and runs many tests at once, and its hypervisor may pause it.
//!
//! Two threads run as long as the test program does. One sleeps briefly, makes a round trip to the
//! other, which only echoes, and records how late it finished.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

/// How long the measuring thread sleeps.
const BEAT: Duration = Duration::from_millis(50);
/// How many measurements are kept: those of some minutes.
const KEPT: usize = 10_000;

struct Beats {
    /// When the current measurement began.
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
pub struct Stopwatch {
    began: Instant,
    stolen: Duration,
}

impl Stopwatch {
    pub fn start() -> Self {
        LazyLock::force(&BEATS);
        Self {
            began: Instant::now(),
            stolen: stolen(),
        }
    }

    /// All of the time.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// The part of the time in which the machine stalled.
    pub fn stalls(&self) -> Duration {
        let beats = BEATS.lock().unwrap();
        let now = Instant::now();
        let under_way = now.saturating_duration_since(beats.began);
        let under_way = (now, under_way.saturating_sub(BEAT));
        let ended = beats.ended.iter().rev();
        let since = ended.take_while(|(ended, _)| *ended > self.began);
        // Time before the start of this stopwatch does not count.
        let late = since
            .chain([&under_way])
            .map(|(ended, late)| (*late).min(ended.saturating_duration_since(self.began)));
        late.sum::<Duration>()
            .max(stolen().saturating_sub(self.stolen))
    }
}

/// Ignores all errors: if this thread ended, stopwatches would see an endless stall.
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
            let _ = round_trip(*address);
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

fn round_trip(server: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect(server)?;
    stream.write_all(&[1])?;
    stream.read_exact(&mut [0])
}

/// The steal time since boot: how long the host has given this machine's processors to others.
fn stolen() -> Duration {
    const TICK: Duration = Duration::from_millis(10);
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let ticks = stat.split_whitespace().nth(8);
    TICK * ticks.and_then(|ticks| ticks.parse().ok()).unwrap_or(0)
}
