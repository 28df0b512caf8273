//! Translates responses for a peer of the previous release, which speaks protocol 5. That version has
//! no variants for a corrupt leader and an unreachable newcomer, and tells them by their words.

use super::{CommandRefusal, PeerResponse};
use crate::protocol::api::corruption::CORRUPT;
use crate::protocol::api::responses::NEWCOMER_UNREACHABLE;
use crate::protocol::write_result::WriteResult;

const PREVIOUS: u32 = 5;

impl PeerResponse {
    /// This response in a form that a peer with `protocol` can decode.
    pub fn to_send_in(self, protocol: u32) -> Self {
        match self {
            _ if protocol != PREVIOUS => self,
            Self::Written(results) => written(results, |result| match result {
                WriteResult::Corrupt(reason) => WriteResult::Stalled(reason),
                result => result,
            }),
            Self::Commanded(Err(CommandRefusal::NewcomerUnreachable(reason))) => {
                Self::Commanded(Err(CommandRefusal::NotYet(reason)))
            }
            _ => self,
        }
    }

    /// What a peer with `protocol` means by this response.
    pub fn received_in(self, protocol: u32) -> Self {
        match self {
            _ if protocol != PREVIOUS => self,
            Self::Written(results) => written(results, |result| match result {
                WriteResult::Stalled(reason) if reason.contains(CORRUPT) => {
                    WriteResult::Corrupt(reason)
                }
                result => result,
            }),
            Self::Commanded(Err(CommandRefusal::NotYet(reason)))
                if reason.contains(NEWCOMER_UNREACHABLE) =>
            {
                Self::Commanded(Err(CommandRefusal::NewcomerUnreachable(reason)))
            }
            _ => self,
        }
    }
}

fn written(results: Vec<WriteResult>, translate: fn(WriteResult) -> WriteResult) -> PeerResponse {
    PeerResponse::Written(results.into_iter().map(translate).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_write(result: WriteResult) -> PeerResponse {
        PeerResponse::Written(vec![WriteResult::NotLeader, result])
    }

    fn of_command(refusal: CommandRefusal) -> PeerResponse {
        PeerResponse::Commanded(Err(refusal))
    }

    #[test]
    fn only_the_previous_protocol_tells_a_refusal_by_its_words() {
        let corrupt = "on node 2, the state machine is damaged (a flipped bit)";
        let newcomer = "node 4 cannot be reached. It must run and wait to be added, with";
        for (typed, worded) in [
            (
                of_write(WriteResult::Corrupt(corrupt.into())),
                of_write(WriteResult::Stalled(corrupt.into())),
            ),
            (
                of_command(CommandRefusal::NewcomerUnreachable(newcomer.into())),
                of_command(CommandRefusal::NotYet(newcomer.into())),
            ),
        ] {
            assert_eq!(typed.clone().to_send_in(PREVIOUS), worded);
            assert_eq!(worded.clone().received_in(PREVIOUS), typed);
            assert_eq!(typed.clone().to_send_in(PREVIOUS + 1), typed);
            assert_eq!(worded.clone().received_in(PREVIOUS + 1), worded);
        }
    }

    #[test]
    fn other_refusals_of_the_previous_protocol_keep_their_meaning() {
        for response in [
            of_write(WriteResult::Stalled("on node 2, the disk is slow".into())),
            of_command(CommandRefusal::NotYet("node 4 is catching up".into())),
        ] {
            assert_eq!(response.clone().received_in(PREVIOUS), response);
        }
    }
}
