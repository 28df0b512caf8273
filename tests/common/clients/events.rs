//! A client of a watch's server-sent events.

use std::io::{BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::Value;

use crate::client::{receive_chunk, receive_head};

pub struct Events {
    pub status: u16,
    pub last_id: u64,
    from: BufReader<TcpStream>,
    unread: Vec<u8>,
}

impl Events {
    /// Returns once the head of the response has come. Each line of `headers` must end in CRLF.
    pub fn open(address: SocketAddr, query: &str, headers: &str) -> Self {
        let mut stream = TcpStream::connect(address).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        let headers = format!("Host: localhost\r\nAccept: text/event-stream\r\n{headers}");
        write!(
            stream,
            "GET /v1/api/watch?{query} HTTP/1.1\r\n{headers}\r\n"
        )
        .unwrap();
        let mut from = BufReader::new(stream);
        Self {
            status: receive_head(&mut from).unwrap().status,
            last_id: 0,
            from,
            unread: Vec::new(),
        }
    }
}

/// The data of the events but `progress`, until the stream ends or breaks off.
impl Iterator for Events {
    type Item = Value;

    fn next(&mut self) -> Option<Value> {
        let (mut event, mut is_progress) = (None, false);
        loop {
            let mut searched = 0;
            while !self.unread[searched..].contains(&b'\n') {
                searched = self.unread.len();
                receive_chunk(&mut self.from, &mut self.unread)
                    .ok()?
                    .then_some(())?;
            }
            let end = searched
                + self.unread[searched..]
                    .iter()
                    .position(|byte| *byte == b'\n')?;
            let rest = self.unread.split_off(end + 1);
            let line = String::from_utf8(std::mem::replace(&mut self.unread, rest)).unwrap();
            match line.trim_end().split_once(": ") {
                Some(("id", id)) => {
                    assert!(event.is_some(), "an id before its data");
                    self.last_id = id.parse().unwrap();
                }
                Some(("event", kind)) => is_progress = kind == "progress",
                Some(("data", data)) => event = Some(serde_json::from_str(data).unwrap()),
                None if is_progress => (event, is_progress) = (None, false),
                None => return event,
                _ => {}
            }
        }
    }
}
