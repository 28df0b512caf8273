//! A fake peer: it performs the handshake of the peer protocol with real nodes.

use std::io::{self, Read, Write};

use aspen::internal::model;
use aspen::internal::protocol::{Hello, Process, Purpose, Verdict};

/// The first message of node `from` of `cluster` to node `to`, with a new incarnation.
pub(crate) fn hello(cluster: &str, from: u64, to: u64) -> Hello {
    Hello {
        protocols: model::protocols(),
        cluster: cluster.to_owned(),
        from,
        to,
        process: Process {
            incarnation: rand::random(),
            session: rand::random(),
            feature_level: model::feature_level(),
            starts: 1,
        },
        purpose: Purpose::Requests,
        provisional: false,
        members_at: None,
        addresses: Default::default(),
        feature_level: 0,
        admitted: false,
        history: Vec::new(),
        http: None,
        members: Vec::new(),
        knows_replaced: true,
    }
}

/// Sends `hello` and returns the verdict. An error means that the connection was closed first.
pub(crate) fn greet(stream: &mut (impl Read + Write), hello: &Hello) -> io::Result<Verdict> {
    let hello = serde_json::to_vec(hello)?;
    let length = u16::try_from(hello.len()).unwrap();
    stream.write_all(&[&length.to_le_bytes(), &hello[..]].concat())?;
    stream.flush()?;
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut verdict = vec![0; usize::from(u16::from_le_bytes(length))];
    stream.read_exact(&mut verdict)?;
    Ok(serde_json::from_slice(&verdict)?)
}
