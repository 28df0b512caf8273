//! Keeps several writes of a long command in flight, so that the node never waits for the next one.
//! They may be applied in any order.

use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::thread::{Scope, ScopedJoinHandle, scope};

use crate::error::CtlError;
use aspen_base::os::threads;

/// While the node applies one write, it logs the next one, and a third is on its way.
const MAX_WRITES: usize = 3;
/// The most bytes of keys and values in flight, unless one write has more. That is an eighth of the API's
/// limit for one request, so that no other client waits long, also behind a slow link.
pub(super) const MAX_BYTES: usize = 1 << 20;

type Sent = Result<(), CtlError>;

pub(super) struct Pipeline<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    /// The bytes and the thread of each write, the oldest one first.
    in_flight: VecDeque<(usize, ScopedJoinHandle<'scope, Sent>)>,
}

/// Lets `work` start writes. None is in flight when this function returns, also after a failure.
pub(super) fn run<'env, T>(
    work: impl for<'scope> FnOnce(&mut Pipeline<'scope, 'env>) -> Result<T, CtlError>,
) -> Result<T, CtlError> {
    scope(|scope| {
        let in_flight = VecDeque::new();
        let mut pipeline = Pipeline { scope, in_flight };
        let done = work(&mut pipeline)?;
        pipeline.finish().map(|()| done)
    })
}

impl<'scope> Pipeline<'scope, '_> {
    /// Starts a write of so many `bytes`, once there is room for it. Fails if an earlier one has failed.
    pub(super) fn start(
        &mut self,
        bytes: usize,
        send: impl FnOnce() -> Sent + Send + 'scope,
    ) -> Sent {
        while !self.has_room_for(bytes) {
            self.finish_oldest()?;
        }
        let thread = threads::start_in(self.scope, "write", send);
        let thread = thread.map_err(|error| CtlError::Transient(error.to_string()))?;
        self.in_flight.push_back((bytes, thread));
        Ok(())
    }

    /// Waits for the writes in flight, so that later ones are applied after them.
    pub(super) fn finish(&mut self) -> Sent {
        while !self.in_flight.is_empty() {
            self.finish_oldest()?;
        }
        Ok(())
    }

    fn has_room_for(&self, bytes: usize) -> bool {
        let taken: usize = self.in_flight.iter().map(|(bytes, _)| bytes).sum();
        self.in_flight.is_empty() || self.in_flight.len() < MAX_WRITES && taken + bytes <= MAX_BYTES
    }

    fn finish_oldest(&mut self) -> Sent {
        match self.in_flight.pop_front() {
            Some((_, thread)) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::SeqCst;

    use super::*;

    #[test]
    fn small_writes_overlap_and_a_large_one_is_alone() {
        let all_small = Barrier::new(MAX_WRITES);
        let ended = AtomicUsize::new(0);
        let ran = run(|pipeline| {
            for _ in 0..MAX_WRITES {
                pipeline.start(1, || {
                    all_small.wait();
                    ended.fetch_add(1, SeqCst);
                    Ok(())
                })?;
            }
            pipeline.start(MAX_BYTES + 1, || {
                assert_eq!(ended.fetch_add(1, SeqCst), MAX_WRITES);
                Ok(())
            })?;
            pipeline.start(1, || {
                assert_eq!(ended.fetch_add(1, SeqCst), MAX_WRITES + 1);
                Ok(())
            })
        });
        assert!(ran.is_ok());
        assert_eq!(ended.into_inner(), MAX_WRITES + 2);
    }

    #[test]
    fn a_failure_of_the_last_write_is_reported() {
        let failure = || Err(CtlError::Data("refused".to_owned()));
        let ran = run(|pipeline| pipeline.start(1, failure));
        assert!(matches!(ran, Err(CtlError::Data(_))));
    }
}
