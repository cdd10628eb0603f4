//! `torc mirror` between two clusters, while it and its target are killed.

use std::fs::{self, File};
use std::process::{Child, Command};

use torc_client::bulk::{Entry, EntryValue, Expiry};
use torc_client::{Client, ClientConfig, Credentials, ScanOptions};
use torc_e2e::cluster::{Cluster, Formation, Options, READY_MAX};
use torc_e2e::process::{spawn, torc};
use torc_e2e::wait;

/// A cluster of one node.
struct Side {
    cluster: Cluster,
    client: Client,
    runtime: tokio::runtime::Runtime,
}

impl Side {
    fn start(buckets: &[&str]) -> Self {
        let options = Options {
            config: Some("partition_bits = 3\n".to_owned()),
            ..Options::default()
        };
        let cluster = Cluster::start(1, options);
        for bucket in buckets {
            cluster.nodes[0].assert_command(&format!("bucket create {bucket}"), 0, "");
        }
        Self {
            client: client(&cluster, Credentials::default()),
            cluster,
            runtime: tokio::runtime::Runtime::new().expect("a runtime"),
        }
    }

    /// Requires tokens, and returns the file with one that has this role.
    fn secure(&mut self, role: &str) -> String {
        let node = &self.cluster.nodes[0];
        let create = |name: &str, role: &str| {
            let text = node.assert_command(&format!("token create {name} --role {role}"), 0, "");
            let secret = text.lines().next().expect("a secret").to_owned();
            let path = self.cluster.folder().join(name);
            fs::write(&path, &secret).expect("a file");
            (secret, path.display().to_string())
        };
        let ((secret, admin), (_, file)) = (create("root", "admin"), create("mirror", role));
        node.assert_command(&format!("auth enable --token-file {admin}"), 0, "");
        let credentials = Credentials::default().with_token(&secret);
        self.client = client(&self.cluster, credentials.expect("a token"));
        file
    }

    fn write(&self, bucket: &str, entries: &[Entry]) {
        let write = (self.client).write_entries(bucket, entries, bucket == "siblings", None);
        let results = self.runtime.block_on(write).expect("a response");
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }

    fn contents(&self, bucket: &str) -> Vec<Entry> {
        let mut scan = ScanOptions::default();
        scan.limit = Some(10_000);
        let mut entries = Vec::new();
        loop {
            let page = self.runtime.block_on(self.client.scan(bucket, &scan));
            let page = page.expect("a page");
            let keys: Vec<_> = page.keys.into_iter().map(|it| it.key).collect();
            let read = self.client.read_entries(bucket, &keys, None);
            let read = self.runtime.block_on(read).expect("a response");
            entries.extend(read.into_iter().map(|it| it.expect("a key").entry));
            scan.cursor = page.cursor;
            if scan.cursor.is_none() {
                break;
            }
        }
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        for entry in &mut entries {
            entry.values.sort_by(|a, b| a.bytes.cmp(&b.bytes));
        }
        entries
    }
}

fn client(cluster: &Cluster, credentials: Credentials) -> Client {
    let mut config = ClientConfig::new([cluster.nodes[0].http.to_string()]);
    config.deadline = READY_MAX;
    Client::with_credentials(config, credentials).expect("a client")
}

fn mirror(source: &Side, target: &Side, flags: &str) -> Command {
    let [from, to] = [source, target].map(|it| it.cluster.nodes[0].http.to_string());
    let mut command = torc(source.cluster.folder());
    command
        .args(["mirror", "--node", &from, "--to", &to])
        .args(flags.split(' '))
        .current_dir(source.cluster.folder());
    command
}

#[track_caller]
fn assert_mirror((source, target): (&Side, &Side), flags: &str, code: i32, expected: &str) {
    let output = mirror(source, target, flags).output().expect("run torc");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(code) && text.contains(expected),
        "torc mirror {flags}: {}: {text}",
        output.status
    );
}

fn numbered(numbers: std::ops::Range<u32>, value: &'static str) -> Vec<Entry> {
    let entry = |number| Entry::new(format!("key-{number:04}"), value);
    numbers.map(entry).collect()
}

fn deleted(mut entries: Vec<Entry>) -> Vec<Entry> {
    for entry in &mut entries {
        entry.values.clear();
    }
    entries
}

fn unusual(has_siblings: bool, text: &'static str) -> Vec<Entry> {
    let value = |bytes: &'static [u8], content_type: &str, expiry| EntryValue {
        bytes: bytes.into(),
        content_type: content_type.to_owned(),
        expiry,
    };
    let expiring = value(text.as_bytes(), "text/x", Expiry::At(4_102_444_800_123));
    let mut values = vec![value(b"\xff\0\n", "image/png", Expiry::Never)];
    values.extend(has_siblings.then(|| expiring.clone()));
    let entry = |key: &'static [u8], values| Entry {
        key: key.into(),
        values,
    };
    vec![
        entry(b"\xfe/binary", values),
        entry(b"expiring", vec![expiring]),
        entry(b"_batch", vec![value(b"", "", Expiry::Never)]),
        Entry::new("large", text.repeat(200_000)),
    ]
}

#[test]
fn copy_is_exact_in_every_conflict_mode() {
    let modes = ["lww", "siblings", "linearizable"];
    let start = |flags: &str| {
        let buckets = modes.map(|mode| format!("{mode} --conflict {mode} {flags}"));
        Side::start(&buckets.each_ref().map(String::as_str))
    };
    let (mut source, mut target) = (start("--changes 1MiB"), start("--ttl 1h"));
    let (read, write) = (source.secure("read"), target.secure("write"));
    let sides = (&source, &target);
    let own = format!("--token-file {read} -b lww --cursor-file lww");
    assert_mirror(sides, &own, 1, "--to-token-file");
    let tokens = format!("--token-file {read} --to-token-file {write}");
    for mode in modes {
        let flags = format!("{tokens} -b {mode} --cursor-file {mode}");
        source.write(mode, &numbered(0..3, "v"));
        source.write(mode, &unusual(mode == "siblings", "one"));
        assert_mirror(sides, &flags, 0, "caught up: wrote 7 keys");
        assert_eq!(target.contents(mode), source.contents(mode));
        source.write(mode, &deleted(numbered(1..5, "")));
        source.write(mode, &unusual(mode == "siblings", "two"));
        assert_mirror(sides, &flags, 0, "caught up: wrote 4 keys");
        assert_eq!(target.contents(mode), source.contents(mode));
        assert_eq!(target.contents(mode).len(), 5);
    }
    for (flags, code, expected) in [
        ("-b lww --cursor-file new", 1, "already has keys"),
        ("-b lww --cursor-file siblings", 1, "another target"),
        ("-b lww --to-bucket no --cursor-file new", 1, "no bucket"),
        (
            "-b siblings --to-bucket lww --cursor-file new",
            2,
            "`siblings`",
        ),
    ] {
        assert_mirror(sides, &format!("{tokens} {flags}"), code, expected);
    }
    assert_mirror(
        (&source, &source),
        &format!("{own} --to-token-file {read}"),
        2,
        "is the source",
    );
}

/// A `torc mirror --follow` that is killed on drop.
struct Following(Child);

impl Following {
    fn start(source: &Side, target: &Side) -> Self {
        let mut command = mirror(source, target, "-b b --cursor-file cursor --follow");
        command.stderr(File::create(source.cluster.folder().join("log")).expect("a file"));
        Self(spawn(command))
    }
}

impl Drop for Following {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn killed_mirror_and_killed_target_lose_nothing() {
    let (source, mut target) = (Side::start(&["b --changes 1MiB"]), Side::start(&["b"]));
    let read = |name| fs::read_to_string(source.cluster.folder().join(name)).unwrap_or_default();
    let wait_for_log = |text: &str, count| {
        wait::until(text, 2 * READY_MAX, || {
            let log = read("log");
            (log.matches(text).count() >= count)
                .then_some(())
                .ok_or(log)
        });
    };

    // The first copy is killed, and keys that it has copied are then deleted.
    source.write("b", &numbered(0..4_000, "first"));
    let following = Following::start(&source, &target);
    wait::until("a copied key", READY_MAX, || {
        let copied = target.cluster.nodes[0].get("/kv/b/key-0000");
        copied.ok_or_else(|| read("log"))
    });
    drop(following);
    source.write("b", &deleted(numbered(0..3_800, "")));
    let following = Following::start(&source, &target);
    wait_for_log("caught up", 1);
    assert_eq!(target.contents("b"), source.contents("b"));
    let flags = "-b b --cursor-file cursor";
    assert_mirror((&source, &target), flags, 1, "another process");

    // It outlasts the target's crash.
    target.cluster.nodes[0].kill();
    source.write("b", &numbered(0..100, "second"));
    wait_for_log("waiting for the target", 1);
    target.cluster.nodes[0].start(&Formation::Known);
    wait::slowly_until("equal buckets", READY_MAX, || {
        let is_equal = target.contents("b") == source.contents("b");
        is_equal.then_some(()).ok_or_else(|| read("log"))
    });
    drop(following);

    // Both die while changes are unacknowledged.
    let following = Following::start(&source, &target);
    wait_for_log("caught up", 1);
    target.cluster.nodes[0].kill();
    source.write("b", &deleted(numbered(0..50, "")));
    source.write("b", &numbered(50..200, "third"));
    wait_for_log("waiting for the target", 1);
    drop(following);
    target.cluster.nodes[0].start(&Formation::Known);
    assert_mirror((&source, &target), flags, 0, "wrote 150 keys, deleted 50");
    assert_eq!(target.contents("b"), source.contents("b"));
}

#[test]
fn refusals_and_gaps_stop_the_mirror_until_they_are_resolved() {
    let source = Side::start(&["b --changes 4KiB --no-ordered"]);
    let target = Side::start(&["b"]);
    let (sides, flags) = ((&source, &target), "-b b --cursor-file cursor --prefix key");
    let admin = |words| target.cluster.nodes[0].assert_command(words, 0, "");
    source.write("b", &numbered(0..10, "first"));
    assert_mirror(sides, flags, 0, "wrote 10 keys");

    admin("bucket update b --read-only true");
    source.write("b", &deleted(numbered(0..1, "")));
    assert_mirror(sides, flags, 1, "cannot use the target");
    admin("bucket update b --read-only false");
    assert_mirror(sides, flags, 0, "deleted 1");

    source.write("b", &deleted(numbered(0..5, "")));
    source.write("b", &numbered(10..300, "second"));
    let other = [Entry::new("other", "kept")];
    target.write("b", &other);
    assert_mirror(sides, flags, 1, "cursor-gap");
    assert_mirror(sides, flags, 1, "--resync");
    assert_mirror(sides, &format!("{flags} --resync"), 0, "deleted 4");
    let mut copied = target.contents("b");
    assert_eq!(copied.pop().map(|it| it.key), Some(other[0].key.clone()));
    assert_eq!(copied, source.contents("b"));

    for words in ["bucket delete b --yes", "bucket create b --changes 4KiB"] {
        source.cluster.nodes[0].assert_command(words, 0, "");
    }
    assert_mirror(sides, flags, 1, "cannot continue from cursor");

    admin("bucket delete b --yes");
    admin("bucket create b");
    assert_mirror(sides, flags, 1, "was deleted");
}
