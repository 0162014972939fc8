//! Tests `arctic notifications` against a webhook on the agent's own host. `sim/tests/reports.rs` tests what is posted when.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use netns_tests::topology::Profile;
use netns_tests::world::{PRODUCT, World};
use serde_json::Value;

#[test]
fn a_test_message_arrives_and_the_url_is_never_shown() {
    require!(PRODUCT);
    let world = World::new("webhook", Profile::CLEAN);
    let operator = &world.cluster.operator;
    let listener = world.sites.london.run(|| TcpListener::bind("127.0.0.1:9000")).unwrap();
    let server = std::thread::spawn(move || {
        let (mut stream, mut request) = (listener.accept().unwrap().0, vec![]);
        BufReader::new(&stream).read_until(b'}', &mut request).unwrap();
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        String::from_utf8(request).unwrap()
    });
    let added = operator.run(&["notifications", "add", "http://127.0.0.1:9000/hidden?token", "--trace", "-j"]).unwrap();
    operator.ok(&["notifications", "test"]).unwrap();
    let request = server.join().unwrap();
    assert!(
        request.starts_with("POST /hidden?token ") && request.contains("{\"text\":\"Test from london"),
        "{request}"
    );

    let refused = operator.run(&["notifications", "test"]).unwrap();
    assert!(refused.exit == 6 && refused.stdout.contains("refused"), "{}", refused.stdout);
    let lists = ["notifications", "audit"].map(|noun| operator.ok(&[noun, "list", "-j"]).unwrap()).concat();
    for text in [&added.stdout, &added.stderr, &refused.stdout, &lists, &world.cluster.london.log().unwrap()] {
        assert!(!text.contains("hidden"), "{text}");
    }
    let added: Value = serde_json::from_str(&added.stdout).unwrap();
    operator.ok(&["notifications", "delete", added["id"].as_str().unwrap()]).unwrap();
    assert!(operator.json::<Vec<Value>>(&["notifications", "list"]).unwrap().is_empty());
}
