//! The programs of `docs/guides/other-languages.md`, with each kind of failure on the first node.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener};
use std::path::Path;
use std::process::Output;

use torc_e2e::cluster::{Cluster, Options};
use torc_e2e::manual::{Page, root};
use torc_e2e::{lacks, ports, process};

use super::cas::CONFIG;

/// Returns the URL of a server that responds to every request with 503 and this `outcome`.
fn unavailable_server(outcome: &str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let body = format!(r#"{{"type":"urn:torc:problem:quorum","outcome":"{outcome}"}}"#);
    let response = format!(
        "HTTP/1.1 503 Unavailable\r\nContent-Type: application/problem+json\r\n\
         Connection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream
                .read(&mut [0; 4_096])
                .and_then(|_| stream.write_all(response.as_bytes()))
                .and_then(|()| stream.shutdown(Shutdown::Write))
                .and_then(|()| io::copy(&mut stream, &mut io::sink()));
        }
    });
    url
}

fn page() -> Page {
    Page::read("docs/guides/other-languages.md")
}

fn example(file: &str) -> String {
    fs::read_to_string(root().join("docs/examples").join(file)).expect("read the program")
}

/// Saves and runs a program as specified by its first line: `// FILE: COMMAND`.
fn check(source: &str, tool: &str) {
    if lacks(&[tool]) {
        return;
    }
    let options = Options {
        config: Some(CONFIG.to_owned()),
        ..Options::default()
    };
    let cluster = Cluster::start(1, options);
    cluster.create_linearizable_bucket("atomic");
    let first_line = source.lines().next().and_then(|it| it.strip_prefix("// "));
    let (file, command) = first_line
        .and_then(|it| it.split_once(": "))
        .expect("a file and a command");
    let (program, arguments) = command.split_once(' ').expect("a command");
    fs::write(cluster.folder().join(file), source).expect("save the program");
    let run = |first_nodes: &str| -> Output {
        process::bound(Path::new(program))
            .args(arguments.split(' '))
            .current_dir(cluster.folder())
            .env(
                "TORC_NODES",
                format!("{first_nodes},http://{}", cluster.nodes[0].http),
            )
            .env("LC_ALL", "C.UTF-8")
            // Go compiles its standard library into this cache, so keep it between runs.
            .env("GOCACHE", Path::new(env!("CARGO_TARGET_TMPDIR")).join("go"))
            .env("JAVA_TOOL_OPTIONS", "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC")
            .output()
            .expect("run the program")
    };

    let unknown = run(&unavailable_server("unknown"));
    let errors = String::from_utf8_lossy(&unknown.stderr);
    assert!(
        !unknown.status.success() && errors.contains("503"),
        "{errors}"
    );
    assert_eq!(cluster.nodes[0].get("/kv/atomic/the%20greeting"), None);

    let retried = run(&format!(
        "http://{},{}",
        ports::free(),
        unavailable_server("not-written")
    ));
    assert!(retried.status.success(), "{retried:?}");
    assert_eq!(
        String::from_utf8_lossy(&retried.stdout),
        page().blocks("text")[0]
    );
    assert_eq!(
        cluster.nodes[0]
            .get("/kv/atomic/the%20greeting")
            .expect("the greeting"),
        b"bye"
    );
}

#[test]
fn go_program_works() {
    check(&example("main.go"), "go");
}

#[test]
fn java_program_works() {
    check(&example("Main.java"), "javac");
}

#[test]
fn node_program_works() {
    check(page().blocks("js")[0], "node");
}
