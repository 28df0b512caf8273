//! Connects to a host that has several addresses, some of which may drop all packets (RFC 8305).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use crate::raft::timing::ALL_STARTED;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

/// How long an attempt runs before the next address is tried as well. curl waits as long.
const HEAD_START: Duration = Duration::from_millis(200);

/// Returns the first connection that `connect` makes, or else the last error.
pub(super) async fn connect_to_any<T, F: Future<Output = io::Result<T>>>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let count = u32::try_from(addresses.len()).unwrap_or(u32::MAX);
    let head_start = HEAD_START.min(ALL_STARTED / count.max(1));
    let mut untried = alternate_families(addresses).into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::Error::new(io::ErrorKind::InvalidInput, "the host has no address");
    loop {
        attempts.extend(untried.next().map(&connect));
        tokio::select! {
            biased;
            finished = attempts.next() => match finished {
                Some(Ok(connection)) => return Ok(connection),
                Some(Err(error)) => last_error = error,
                None => return Err(last_error),
            },
            () = sleep(head_start), if !untried.as_slice().is_empty() => {}
        }
    }
}

/// Lets IPv6 and IPv4 take turns, because a firewall usually blocks a whole family. Otherwise keeps the
/// resolver's order.
fn alternate_families(mut addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    for next in 1..addresses.len() {
        let was_ipv6 = addresses[next - 1].is_ipv6();
        let rest = &mut addresses[next..];
        if let Some(other) = rest
            .iter()
            .position(|address| address.is_ipv6() != was_ipv6)
        {
            rest[..=other].rotate_right(1);
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::time::Instant;

    use super::*;

    const DROPS: &str = "[::1]:1";
    const REFUSES: &str = "[::1]:2";
    const SLOW: &str = "[::1]:3";
    const ACCEPTS: &str = "[::1]:4";
    const ACCEPTS_IPV4: &str = "127.0.0.1:4";

    async fn pretend_to_connect(addresses: &[&str]) -> io::Result<String> {
        let addresses = addresses.iter().map(|text| text.parse().unwrap());
        let connect = |address: SocketAddr| async move {
            let address = address.to_string();
            match address.as_str() {
                DROPS => std::future::pending().await,
                REFUSES => return Err(io::ErrorKind::ConnectionRefused.into()),
                SLOW => sleep(Duration::from_secs(1)).await,
                _ => {}
            }
            Ok(address)
        };
        connect_to_any(addresses.collect(), connect).await
    }

    #[tokio::test(start_paused = true)]
    async fn no_address_keeps_the_others_from_being_tried() {
        for (addresses, expected, milliseconds) in [
            (vec![ACCEPTS, ACCEPTS_IPV4], ACCEPTS, 0),
            (vec![REFUSES, ACCEPTS], ACCEPTS, 0),
            (vec![DROPS, ACCEPTS], ACCEPTS, 200),
            (vec![DROPS, DROPS, DROPS, ACCEPTS_IPV4], ACCEPTS_IPV4, 150),
            (vec![SLOW, DROPS, REFUSES], SLOW, 1000),
            ([vec![DROPS; 19], vec![ACCEPTS]].concat(), ACCEPTS, 570),
        ] {
            let began = Instant::now();
            assert_eq!(pretend_to_connect(&addresses).await.unwrap(), expected);
            assert_eq!(began.elapsed().as_millis(), milliseconds, "{addresses:?}");
        }
    }

    #[tokio::test]
    async fn a_host_that_accepts_at_no_address_is_an_error() {
        let refused = pretend_to_connect(&[REFUSES, REFUSES]).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        assert!(pretend_to_connect(&[]).await.is_err());
    }
}
