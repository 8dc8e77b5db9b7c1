//! Tests a node whose ports have as many connections as they allow.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};

use crate::cli::{free_ports, run, wait_until};
use crate::support::child::Killed;
use crate::support::server::serve;

const FILES_MAX: usize = 1024;

/// Opens connections until the answer to `request` no longer begins with `served`, and then closes them.
fn exhaust(port: u16, request: &str, served: &str) {
    let open = |_| {
        let (mut stream, mut answer) = (TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()?, vec![0; served.len()]);
        stream.write_all(request.as_bytes()).and_then(|()| stream.read_exact(&mut answer)).ok()?;
        (answer == served.as_bytes()).then_some(stream)
    };
    let count = (0..FILES_MAX).map_while(open).collect::<Vec<_>>().len();
    assert!((1..FILES_MAX).contains(&count), "{count} connections were served");
}

#[test]
fn the_doctor_tells_of_refused_clients() {
    let (dir, port) = (tempfile::tempdir().expect("directory"), free_ports(4));
    let limited = format!("ulimit -n {FILES_MAX}; exec \"$0\" \"$@\"");
    let mut node = serve(&["sh", "-c", &limited], "127.0.0.1", [port, port + 1, port + 2], dir.path());
    let _node = Killed::spawn(node.args(["--bootstrap", "--redis-port", &(port + 3).to_string()]));
    let endpoint = format!("127.0.0.1:{port}");
    let ask = |args: &[&str]| run(&[args, &["--endpoints", &endpoint]].concat());
    wait_until("the node serves", || ask(&["set", "key", "value"]).code == 0);

    exhaust(port, "GET /v1/kv/key HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n", "HTTP/1.1 200");
    exhaust(port + 3, "PING\r\n", "+PONG");
    for words in ["a client was refused", "a Redis client was refused"] {
        wait_until(words, || ask(&["doctor"]).out.contains(words));
    }
}
