//! Backups on an S3 server that throttles and lacks `DeleteObjects`.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use torc_e2e::http::{self, Request};
use torc_e2e::{ports, process, wait};

use super::{Running, TIMEOUT, export, fill, ok, pipe, proxy, start, torc};

/// The number of throttled uploads. It exceeds the S3 library's default of ten retries.
const SLOW_DOWNS: usize = 11;

/// Starts a proxy that responds to the first uploads with 503, and to every `POST` with 405.
fn start_proxy(server: SocketAddr) -> SocketAddr {
    let mut slow_downs = 0;
    proxy::start(server, move |header, _| {
        if header.starts_with("POST") {
            Some(("405 Method Not Allowed", String::new()))
        } else if header.starts_with("PUT") && slow_downs < SLOW_DOWNS {
            slow_downs += 1;
            Some(("503 SlowDown", String::new()))
        } else {
            None
        }
    })
}

#[test]
fn backups_work_on_an_s3_server() {
    let python = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/python.sh");
    if !Command::new(&python)
        .arg("--version")
        .status()
        .unwrap()
        .success()
    {
        return torc_e2e::skip("the Python environment with the S3 server cannot be installed");
    }
    let address = ports::free();
    let endpoint = format!("http://{}", start_proxy(address));
    let environment = [
        ("AWS_ENDPOINT_URL", endpoint.as_str()),
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", "test"),
        ("AWS_REGION", "us-east-1"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ];
    let mut server = process::bound(&python);
    server
        .args([
            "-m",
            "moto.server",
            "-H",
            &address.ip().to_string(),
            "-p",
            &address.port().to_string(),
        ])
        .envs(environment)
        .env("MOTO_SERVICE", "s3")
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let _server = Running(process::spawn(server));
    let cluster = start(1);
    let send = |request: Request| {
        http::send(
            address,
            &request.header("Host", &address.to_string()),
            TIMEOUT,
        )
    };
    let created = wait::until("the S3 server", TIMEOUT, || send(Request::put("/safe", "")));
    assert_eq!(created.status, 200, "{}", created.text());
    let s3 = |arguments: &str| {
        let mut command = torc(&cluster, arguments);
        command.arg("s3://safe/torc/daily/").envs(environment);
        pipe(command, "")
    };
    fill(&cluster, "default", 50, 1_024);
    s3("backup create");
    s3("backup create --full");
    ok(&cluster, "delete key-7");
    assert!(s3("backup create").contains("wrote 0 keys"));
    s3("backup prune --keep 1");
    assert_eq!(
        send(Request::get("/safe"))
            .unwrap()
            .text()
            .matches("<Key>torc/daily/")
            .count(),
        4
    );
    let mut mistyped = torc(&cluster, "backup prune s3://safe/torc/dayly --keep 1");
    let output = mistyped.envs(environment).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(s3("backup verify").contains("OK, 49 keys"));
    s3("restore --yes --into copy");
    assert!(export(&cluster, "copy") == export(&cluster, "default"));
}
