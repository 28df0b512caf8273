//! The token that requests carry. A client may run for longer than its token is valid, so the token
//! is read again when a node refuses it.

use parking_lot::Mutex;

type ReadToken = Box<dyn Fn() -> Option<String> + Send + Sync>;

#[derive(Default)]
pub struct BearerToken {
    current: Mutex<Option<String>>,
    read_again: Option<ReadToken>,
}

impl BearerToken {
    pub fn new(token: Option<String>) -> Self {
        Self {
            current: Mutex::new(token),
            read_again: None,
        }
    }

    pub fn read_again_with(&mut self, read: impl Fn() -> Option<String> + Send + Sync + 'static) {
        self.read_again = Some(Box::new(read));
    }

    pub(super) fn current(&self) -> Option<String> {
        self.current.lock().clone()
    }

    /// Reads the token again, and returns it. If that fails, the former token stays in use.
    pub(super) fn refresh(&self) -> Option<String> {
        let token = self.read_again.as_ref()?()?;
        *self.current.lock() = Some(token.clone());
        Some(token)
    }
}
