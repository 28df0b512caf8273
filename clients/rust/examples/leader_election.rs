//! Of all running copies of this program, one at a time is the leader.

use std::time::Duration;

use aspen_client::{Client, Error, ErrorKind};

fn main() -> Result<(), Error> {
    let client = Client::from_env()?;
    loop {
        match client.lock("leaders/myapp", Duration::from_secs(15)) {
            Ok(lock) => {
                while !lock.wait_lost(Duration::from_secs(1)) {
                    println!("leading with fencing token {}", lock.fencing_token());
                }
            }
            Err(error) if error.kind() == ErrorKind::Unavailable => eprintln!("{error}"),
            Err(error) => return Err(error),
        }
    }
}
