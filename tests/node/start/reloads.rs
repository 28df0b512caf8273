//! A reload refuses the settings with which the next start would fail.

use std::net::TcpListener;

use common::client::eventually;
use common::fixture::scratch;
use common::node::{bare_node, get, reserved_address};
use nix::sys::signal::Signal;

#[test(slow)]
fn a_reload_refuses_a_port_that_is_taken_and_another_node_id() {
    let dir = scratch();
    let file = dir.join("config.toml");
    let configure = |id, listen| {
        let data = dir.join("data");
        let text =
            format!("node = {{ id = {id}, data_dir = {data:?} }}\nhttp.listen = '{listen}'\n");
        std::fs::write(&file, text).unwrap();
    };
    let (address, free) = (reserved_address(), reserved_address());
    let other_program = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = other_program.local_addr().unwrap();
    configure(1, address);
    let mut node = bare_node().config(&file).start();
    node.ready();
    for (id, listen, refused) in [
        (1, taken, 1),
        (1, free, 0),
        (2, address, 1),
        (1, address, 0),
    ] {
        configure(id, listen);
        node.signal(Signal::SIGHUP);
        let line = format!("\naspen_config_reload_refused {refused}");
        eventually(&format!("{line} for node {id} at {listen}"), || {
            get(address, "/metrics").body.contains(&line)
        });
    }
}
