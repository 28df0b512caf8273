//! Prints the keys under `config/myapp/`, and again whenever they change.

use aspen_client::{Client, Error};

fn main() -> Result<(), Error> {
    let client = Client::from_env()?;
    for config in client.mirror("config/myapp/")? {
        match config {
            Ok(config) => println!("configuration: {:?}", config.values()),
            Err(error) => eprintln!("keeping the last configuration: {error}"),
        }
    }
    Ok(())
}
