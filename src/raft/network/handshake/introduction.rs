//! What a node tells about itself in a handshake, mostly for operators.
//!
//! An [`Introduction`] travels as further fields of a hello and of [`Verdict::Accepted`].
//! Release 0.2.0 ignores them, and sends none.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::config::is_address;
use crate::format::wire::peer::{Process, Verdict};
use crate::raft::network::LocalNode;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Introduction {
    /// Where the node's API listens. The host may be a wildcard.
    http: Option<String>,
    /// Why the node is fenced.
    pub(crate) barred: Option<String>,
    /// Whether the node can read [`Verdict::Replaced`], as all since release 1.1.0 can.
    #[serde(default)]
    pub(crate) knows_replaced: bool,
}

/// A message with an introduction among its fields.
#[derive(Serialize)]
pub(super) struct Introduced<T> {
    #[serde(flatten)]
    message: T,
    #[serde(flatten)]
    introduction: Introduction,
}

/// The introduction in a verdict.
#[derive(Default, Deserialize)]
pub(super) struct InVerdict {
    pub(super) accepted: Introduction,
}

impl<T> Introduced<T> {
    pub(super) fn by(local: &LocalNode, message: T) -> Self {
        let introduction = Introduction {
            http: local.http.advertised(local.id()),
            barred: local
                .cluster
                .fenced()
                .map(|reason| super::sanitize(&reason)),
            knows_replaced: true,
        };
        Self {
            message,
            introduction,
        }
    }
}

/// A verdict as it is sent. Any other than `Accepted` has no place for an introduction.
pub(crate) fn introduced<'a>(
    local: &LocalNode,
    verdict: &'a Verdict,
) -> impl Serialize + Sync + use<'a> {
    #[derive(Serialize)]
    struct Accepted<'a> {
        protocol: &'a u32,
        process: &'a Process,
        cluster: &'a str,
        agreed: &'a bool,
        history: &'a [u64],
    }
    #[derive(Serialize)]
    #[serde(untagged)]
    enum Sent<'a> {
        Introduced { accepted: Introduced<Accepted<'a>> },
        Plain(&'a Verdict),
    }
    let Verdict::Accepted {
        protocol,
        process,
        cluster,
        agreed,
        history,
    } = verdict
    else {
        return Sent::Plain(verdict);
    };
    let accepted = Accepted {
        protocol,
        process,
        cluster,
        agreed,
        history,
    };
    let accepted = Introduced::by(local, accepted);
    Sent::Introduced { accepted }
}

impl Introduction {
    /// Remembers the address in the introduction of node `id`, whose process was accepted.
    pub(crate) fn record(&self, local: &LocalNode, id: u64) {
        let is_valid = |http: &String| is_address(http) || http.parse::<SocketAddr>().is_ok();
        local.http.set(id, self.http.clone().filter(is_valid));
        local
            .http
            .limit_to(|id| id == local.id() || local.cluster.is_member(id));
    }
}
