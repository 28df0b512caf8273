//! Demonstrates a migration in one command. It installs nothing and leaves no files behind:
//!
//! ```text
//! cargo run --example demo
//! cargo run --example demo -- --live    # the node serves while it migrates
//! ```
//!
//! Unpacks what a real legacy node left (`tests/fixtures/recorded`), runs the node on it with the
//! legacy configuration file, reads and writes through the legacy and the new API, and stops it.

use std::error::Error;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use aspen::Exit;
use aspen::internal::service::{NodeArguments, run};
use clap::Parser as _;
use nix::sys::signal::{Signal, kill};
use ruzstd::decoding::StreamingDecoder;

const LEGACY: &[u8] = include_bytes!("../tests/fixtures/recorded/installations/restarted.tar.zst");
/// The smallest share: this migration would otherwise be over before the first request.
const LIVE: &str = "\n[migration]\nmode = \"live\"\nshare_percent = 5\n";
/// A legacy client's requests: for a key that the legacy node wrote, and to write a new one.
const READ: &str = r#"{"key":"app/137/größe"}"#;
const WRITE: &str = r#"{"command":{"Set":{"key":"greeting","value":"hello"}}}"#;

/// Migrates the data of a legacy node in a temporary directory.
#[derive(clap::Parser)]
struct DemoArguments {
    /// Serve while migrating
    #[arg(long)]
    live: bool,
}

fn main() -> Result<(), Box<dyn Error>> {
    let live = DemoArguments::parse().live;
    let dir = tempfile::tempdir()?;
    unpack(LEGACY, dir.path())?;
    // The file names the data directory relative to the legacy node's working directory.
    std::env::set_current_dir(dir.path().join("restarted"))?;
    let (data, config) = (Path::new("data/node-1"), "node-1.toml");
    let text = std::fs::read_to_string(config)? + if live { LIVE } else { "" };
    std::fs::write(config, &text)?;
    show("What a legacy node left", &list(data)?);
    show("The configuration", &text);

    // The configured port may be taken. This one stays bound, so only the node can listen there.
    let reserved = tokio::net::TcpSocket::new_v4()?;
    reserved.bind(([127, 0, 0, 1], 0).into())?;
    reserved.set_reuseaddr(true)?;
    let address = reserved.local_addr()?;
    let arguments = NodeArguments::parse_from([
        "aspen-node",
        "--config",
        config,
        "--http-addr",
        &address.to_string(),
    ]);
    show("The node starts", "");
    let node = std::thread::spawn(move || run(&arguments));
    while !node.is_finished()
        && !request(address, "GET", "/readyz", "")
            .is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
    {
        std::thread::sleep(Duration::from_millis(10));
    }
    if !node.is_finished() {
        for (method, path, body) in [
            ("GET", "/health", ""),
            ("POST", "/read", READ),
            ("POST", "/write", WRITE),
            ("GET", "/api/kv/greeting", ""),
        ] {
            show_response(address, method, path, body)?;
        }
        if live {
            while request(address, "GET", "/health", "")?.contains(r#""error":null"#) {
                std::thread::sleep(Duration::from_millis(10));
            }
            show_response(address, "GET", "/health", "")?;
            show_response(address, "GET", "/api/kv/greeting", "")?;
        }
        show("The node is asked to stop", "");
        kill(nix::unistd::getpid(), Signal::SIGTERM)?;
    }
    let exit = node.join().map_err(|_| "the node panicked")?;
    show("What there is now", &list(data)?);
    show("The configuration now", &std::fs::read_to_string(config)?);
    match exit {
        Exit::Ok => Ok(()),
        failed => Err(format!("the node ended with exit code {}", failed.code()).into()),
    }
}

/// Unpacks a `.tar.zst`. A minimal Debian has tar but no zstd, so this decompresses in Rust.
fn unpack(archive: &[u8], into: &Path) -> Result<(), Box<dyn Error>> {
    let mut command = Command::new("tar");
    command.arg("-xC").arg(into).stdin(Stdio::piped());
    let mut tar = command.spawn()?;
    if let Some(mut input) = tar.stdin.take() {
        std::io::copy(&mut StreamingDecoder::new(archive)?, &mut input)?;
    }
    match tar.wait()?.success() {
        true => Ok(()),
        false => Err("tar failed".into()),
    }
}

/// Sizes and names, as `ls` would show them.
fn list(dir: &Path) -> std::io::Result<String> {
    let mut lines = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let (bytes, name) = (entry.metadata()?.len(), entry.file_name());
        lines.push((name.clone(), format!("{bytes:>9}  {}", name.display())));
    }
    lines.sort_unstable();
    Ok(lines.into_iter().map(|(_, line)| line + "\n").collect())
}

/// Sends one HTTP request and returns the raw response.
fn request(address: SocketAddr, method: &str, path: &str, body: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

fn show_response(address: SocketAddr, method: &str, path: &str, body: &str) -> std::io::Result<()> {
    let response = request(address, method, path, body)?;
    let response = response.split("\r\n\r\n").nth(1).unwrap_or_default();
    show(
        format!("{method} http://{address}{path} {body}").trim_end(),
        response,
    );
    Ok(())
}

fn show(title: &str, text: &str) {
    println!("\n== {title}");
    if !text.is_empty() {
        println!("{}", text.trim_end());
    }
}
