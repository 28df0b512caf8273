//! Addresses to listen on, and addresses to connect to.

use std::net::{Ipv4Addr, SocketAddr};

use super::words::{ParseError, bare, visible};

/// The port of the API, unless it is configured.
const API_PORT: u16 = 8080;

/// An IP address and a port. `localhost` is loopback; no host, or `*`, is every address of IPv4.
pub(crate) fn to_listen_on(text: &str) -> Result<SocketAddr, ParseError> {
    // Not `https://`: it would promise TLS, which other keys turn on.
    let text = without_scheme(text, &["http", "tcp"]);
    if text.parse::<u16>().is_ok() {
        let cause = "does not say whether it is for this machine alone or for all";
        return Err(ParseError::because(cause));
    }
    let (host, port) = text.rsplit_once(':').ok_or(ParseError::Invalid)?;
    let address = match host.to_ascii_lowercase().as_str() {
        "localhost" => format!("{}:{port}", Ipv4Addr::LOCALHOST),
        "" | "*" => format!("{}:{port}", Ipv4Addr::UNSPECIFIED),
        _ => text.to_owned(),
    };
    address.parse().or(Err(ParseError::Invalid))
}

/// The `HOST:PORT` of a node, which may be written as a URL.
pub fn to_connect_to(text: &str) -> Result<&str, ParseError> {
    let address = without_scheme(text, &["http", "https", "tcp"]);
    is_address(address)
        .then_some(address)
        .ok_or(ParseError::Invalid)
}

/// Parses the address of a node on the command line.
pub fn of_peer(text: &str) -> Result<String, String> {
    let expected = "a host and a port that other nodes reach, such as 10.0.0.1:7000";
    let address = visible(bare(text)).and_then(to_connect_to);
    let address =
        address.map_err(|parse_error| parse_error.message(&format!("{text:?}"), expected))?;
    Ok(address.to_owned())
}

/// The `HOST:PORT` of an API that is named by its host, its port or both, and whether the host is
/// this machine.
pub fn of_api(text: &str) -> Result<(String, bool), ParseError> {
    let text = text.trim_end_matches('/');
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !text.ends_with(']') => (host, port.parse()),
        _ if text.bytes().all(|byte| byte.is_ascii_digit()) => ("", text.parse()),
        _ => (text, Ok(API_PORT)),
    };
    let port: u16 = port.or(Err(ParseError::Invalid))?;
    let local = Ipv4Addr::LOCALHOST.to_string();
    let is_local = ["", "0.0.0.0"].contains(&host);
    let address = format!("{}:{port}", if is_local { &local } else { host });
    let parsed = address.parse::<SocketAddr>();
    let is_loopback = parsed.is_ok_and(|address| address.ip().is_loopback())
        || host.eq_ignore_ascii_case("localhost");
    to_connect_to(&address)?;
    Ok((address, is_loopback))
}

/// The addresses in a list, which commas, semicolons or white space separate.
pub fn split_list(text: &str) -> Vec<&str> {
    let parts = bare(text).split(|c: char| c == ',' || c == ';' || c.is_whitespace());
    parts.map(bare).filter(|part| !part.is_empty()).collect()
}

fn without_scheme<'a>(text: &'a str, schemes: &[&str]) -> &'a str {
    match text.split_once("://") {
        Some((scheme, rest)) if schemes.iter().any(|it| it.eq_ignore_ascii_case(scheme)) => {
            rest.trim_end_matches('/')
        }
        _ => text,
    }
}

/// Whether `text` is `HOST:PORT`, with a host name or an IP address. Port 0 and addresses such as
/// `0.0.0.0` are refused, because nobody can connect to them.
pub fn is_address(text: &str) -> bool {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return address.port() != 0 && !address.ip().is_unspecified();
    }
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    let is_host_name =
        host.starts_with(|c: char| c.is_ascii_alphanumeric()) && host.chars().all(is_name_char);
    // Other software reads a name that ends in a number as an IPv4 address. A valid IPv4 address
    // was handled above, so such a name is refused.
    let ends_in_number = host
        .rsplit('.')
        .next()
        .is_some_and(|last| last.parse::<u64>().is_ok());
    let port_is_digits = port.bytes().all(|b| b.is_ascii_digit());
    // 253 is the longest name that DNS can hold.
    is_host_name
        && !ends_in_number
        && host.len() <= 253
        && port_is_digits
        && port.parse::<u16>().is_ok_and(|p| p != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_that_can_be_connected_to_and_a_port() {
        for good in [
            "10.0.0.1:7000",
            "[::1]:1",
            "node-1:65535",
            "a.example.org:80",
        ] {
            assert!(is_address(good), "{good}");
        }
        for bad in [
            "",
            ":",
            "10.0.0.1",
            ":7000",
            "node:0",
            "node:65536",
            "0.0.0.0:7000",
            "[::]:7000",
            "::1:7000",
            "10.0.0.256:7000",
            "10.0.0:7000",
            "-x:7000",
            "a b:7000",
            "http://a:80",
            "node:+1",
            "[::1:7000",
        ] {
            assert!(!is_address(bad), "{bad}");
        }
    }
}
