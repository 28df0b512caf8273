//! Uses the blocking client from async code.

use aspen_client::Client;
use tokio::{sync::watch, task::spawn_blocking};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    let mirror = spawn_blocking(move || client.mirror("config/myapp/")).await??;

    let (sender, mut config) = watch::channel(mirror.current().clone());
    std::thread::spawn(move || {
        for snapshot in mirror {
            match snapshot {
                Ok(snapshot) => drop(sender.send_replace(snapshot)),
                Err(error) => eprintln!("keeping the last configuration: {error}"),
            }
        }
    });
    loop {
        config.changed().await?;
        println!("configuration: {:?}", config.borrow_and_update().values());
    }
}
