//! Writes acknowledged with `durability = fsync` survive a power cut, and a flipped bit is never served.
//!
//! All of a node's disk changes are journalled (`shim/shim.c`). After a `kill -9`, its data directory is rebuilt as a
//! power cut could have left it: unsynced changes are lost, wholly or in part. With `os`, a node that lost unsynced
//! writes recovers them from its peers before it counts towards quorums. `TORC_LONG=1` cuts the power 300 times (30
//! with `os`) and flips more bits. `TORC_SEED` repeats a run's random choices.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use torc_e2e::cluster::{Cluster, Formation, Node, READY_MAX, shown};
use torc_e2e::http::Request;
use torc_e2e::linearize::check;
use torc_e2e::powercut::{self, Disk, Lost};
use torc_e2e::workload::{Load, Mix, Random, is_long, seed};
use torc_e2e::{history, shim, wait};
use xxhash_rust::xxh3::xxh3_64;

use crate::settings::options;

/// A small memtable, so that SST files are written, WALs recycled and files deleted between two cuts.
const CONFIG: &str = "[storage]\nwrite_buffer = \"1MiB\"\n";
const LARGE_BYTES: usize = 48 * 1024;
/// The number of large values from earlier cuts that are read after each cut. All are read at the end.
const OLD_VALUES_SAMPLED: usize = 40;

/// Returns the large value with this number. These values fill the memtable.
fn large_value(number: usize) -> Vec<u8> {
    let mut random = Random(number as u64);
    (0..LARGE_BYTES / 8)
        .flat_map(|_| random.next_u64().to_le_bytes())
        .collect()
}

fn target(number: usize) -> String {
    format!("/kv/default/large-{number}")
}

fn one_node(name: &str) -> Cluster {
    let mut cluster = Cluster::empty(options("fsync", CONFIG));
    let data = cluster.folder().join(name);
    cluster.add_in(name, &data);
    cluster
}

/// Makes a node journal its disk changes to this file.
fn enable_journal(node: &mut Node, journal: &Path) {
    fs::create_dir(&node.data)
        .unwrap_or_else(|error| panic!("create {}: {error}", node.data.display()));
    let shown = |path: &Path| path.display().to_string();
    node.options.environment.extend([
        ("LD_PRELOAD".to_owned(), shown(shim::library())),
        ("SHIM_ROOT".to_owned(), shown(&node.data)),
        ("SHIM_LOG".to_owned(), shown(journal)),
    ]);
}

#[test]
fn every_acknowledged_write_survives_a_power_cut() {
    let seed = seed();
    let mut random = Random(seed);
    let (cuts_min, cuts_max) = if is_long() { (300, 300) } else { (5, 30) };
    let mut cluster = one_node("node-1");
    let journal = cluster.folder().join("journal");
    enable_journal(&mut cluster.nodes[0], &journal);
    let mut disk = Disk::of(&cluster.nodes[0].data).expect("an empty directory");
    cluster.nodes[0].start(&Formation::Bootstrap);

    let mix = Mix {
        clients: 6,
        operations_max: usize::MAX,
        keys: 24,
        puts: 75,
        deletes: 5,
        pace: Duration::from_millis(1),
        ..Mix::default()
    };
    let load = Load::start(&cluster.addresses(), &mix, seed);
    let (mut lost, mut written, mut incomplete_journals) = (Lost::default(), Vec::new(), 0);
    let mut cuts = 0;
    // Not every cut finds unsynced data.
    while cuts < cuts_min || (lost.contents == 0 && cuts < cuts_max) {
        cuts += 1;
        let new = random.below(30);
        write_large(&cluster.nodes[0], &mut written, new);
        load.wait_for_successes(20 + random.below(150));
        cluster.nodes[0].kill();
        lost.add(cut_power(
            &cluster.nodes[0],
            disk,
            &journal,
            &mut incomplete_journals,
            &mut random,
        ));
        disk = Disk::of(&cluster.nodes[0].data).expect("read the data directory");
        cluster.nodes[0].start(&Formation::Known);
        // Reads all values written since the last cut, and a sample of the older ones.
        let before = written.len() - new;
        let sample = (0..OLD_VALUES_SAMPLED.min(before)).map(|_| random.below(before));
        let read = (before..written.len()).chain(sample);
        read_large(
            &cluster.nodes[0],
            read,
            &format!("TORC_SEED={seed}, cut {cuts}"),
        );
    }
    let what = format!("TORC_SEED={seed}, after all cuts");
    read_large(&cluster.nodes[0], 0..written.len(), &what);
    let seen = load.finish_reading(&cluster.addresses());
    eprintln!(
        "TORC_SEED={seed}: {cuts} power cuts, {lost:?}; {} large values, {} operations ({} failed)",
        written.len(),
        seen.operations.len(),
        seen.failures_count
    );
    assert!(lost.contents > 0, "no cut lost any data: {lost:?}");
    // A kill rarely falls between a change and its journal entry, whereas a kind of change that the shim does not
    // intercept would be missed nearly every time.
    assert!(
        incomplete_journals <= 2 + cuts / 20,
        "the journal was incomplete at {incomplete_journals} of {cuts} cuts"
    );
    if let Err(violation) = check(&seen.operations) {
        let path = cluster.folder().join("history.txt");
        let dumped = history::dump(&seen.operations, &path);
        panic!(
            "TORC_SEED={seed}: {violation}\nthe whole history: {} ({dumped:?})",
            path.display()
        );
    }
}

#[test]
fn collection_survives_a_power_cut() {
    let (mut random, mut cluster) = (Random(seed()), one_node("node-1"));
    let journal = cluster.folder().join("journal");
    enable_journal(&mut cluster.nodes[0], &journal);
    let mut disk = Disk::of(&cluster.nodes[0].data).expect("an empty directory");
    cluster.nodes[0].start(&Formation::Bootstrap);
    cluster.create_linearizable_bucket("atomic");
    let node = &mut cluster.nodes[0];
    for cut in 0..3 {
        let items = json!(
            (0..500)
                .map(|number| [format!("{cut} {number:0200}")])
                .collect::<Vec<_>>()
        );
        let part = json!({ "key": "list", "upload": "", "offset": 0, "commit": true, "collection": { "type": "list", "items": items } });
        let upload = Request::new("POST", "/kv/atomic/_upload").body(part.to_string());
        assert_eq!(node.ask(&upload).expect("a response").status, 204);
        node.kill();
        cut_power(node, disk, &journal, &mut 0, &mut random);
        disk = Disk::of(&node.data).expect("read the data directory");
        node.start(&Formation::Known);
        let read = node
            .ask(&Request::get("/kv/atomic/list"))
            .expect("a response");
        assert!(
            read.json()["items"] == items,
            "TORC_SEED={}, cut {cut}",
            seed()
        );
    }
}

/// Rewrites a node's `MARK` file as if its machine had rebooted (docs/internals/format.md).
fn simulate_reboot(node: &Node) {
    let path = node.data.join("MARK");
    let mut bytes = fs::read(&path).expect("read the mark");
    for slot in [0, 4096] {
        let slot = &mut bytes[slot..slot + 64];
        slot[40..56].fill(0xee);
        let sum = xxh3_64(&slot[..56]);
        slot[56..].copy_from_slice(&sum.to_be_bytes());
    }
    fs::write(&path, bytes).expect("write the mark");
}

/// Returns the state of node-3 as this node sees it: `member` or `recovering`.
fn third_node_state(node: &Node) -> Result<String, String> {
    let ring = node.ask_admin(&Request::get("/ring"))?.json();
    let members = ring["members"].as_array().cloned().unwrap_or_default();
    let third = members.iter().find(|member| member["name"] == "node-3");
    let state = third.and_then(|member| member["state"].as_str().map(str::to_owned));
    state.ok_or_else(|| format!("no state of node-3 in {ring}"))
}

#[test]
fn node_recovers_unsynced_writes_before_joining_quorums() {
    let seed = seed();
    let mut random = Random(seed);
    let (cuts_min, cuts_max) = if is_long() { (30, 30) } else { (2, 10) };
    let mut cluster = Cluster::empty(options("os", CONFIG));
    for number in 1..=3 {
        let name = format!("node-{number}");
        let data = cluster.folder().join(&name);
        cluster.add_in(&name, &data);
    }
    let journal = cluster.folder().join("journal");
    enable_journal(&mut cluster.nodes[2], &journal);
    let mut disk = Disk::of(&cluster.nodes[2].data).expect("an empty directory");
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
    cluster.form(&peers);

    let mix = Mix {
        clients: 6,
        operations_max: usize::MAX,
        keys: 24,
        puts: 75,
        deletes: 5,
        pace: Duration::from_millis(if is_long() { 2 } else { 20 }),
        ..Mix::default()
    };
    let load = Load::start(&cluster.addresses(), &mix, seed);
    let (mut lost, mut incomplete_journals) = (Lost::default(), 0);
    let mut cuts = 0;
    while cuts < cuts_min || (lost.contents == 0 && cuts < cuts_max) {
        cuts += 1;
        load.wait_for_successes(if is_long() { 300 } else { 150 });
        let before = cluster.nodes[2].log().len();
        cluster.nodes[2].kill();
        lost.add(cut_power(
            &cluster.nodes[2],
            disk,
            &journal,
            &mut incomplete_journals,
            &mut random,
        ));
        disk = Disk::of(&cluster.nodes[2].data).expect("read the data directory");
        cluster.nodes[2].start(&Formation::Known);
        wait::until("the node to count towards quorums again", READY_MAX, || {
            for node in &cluster.nodes {
                let state = third_node_state(node)?;
                if state != "member" {
                    return Err(format!("{} reports {state}", node.name));
                }
            }
            let output = cluster.nodes[2].log_since(before);
            let recovered = output.contains("recovered all possibly lost writes");
            recovered.then_some(()).ok_or(output)
        });
        let output = cluster.nodes[2].log_since(before);
        assert!(
            output.contains("recovering possibly lost writes"),
            "TORC_SEED={seed}, cut {cuts}: the node skipped recovery: {output}"
        );
    }
    let seen = load.finish_reading(&cluster.addresses());
    eprintln!(
        "TORC_SEED={seed}: {cuts} power cuts, {lost:?}; {} operations ({} failed)",
        seen.operations.len(),
        seen.failures_count
    );
    assert!(lost.contents > 0, "no cut lost any data: {lost:?}");
    if let Err(violation) = check(&seen.operations) {
        let path = cluster.folder().join("history.txt");
        let dumped = history::dump(&seen.operations, &path);
        panic!(
            "TORC_SEED={seed}: {violation}\nthe whole history: {} ({dumped:?})",
            path.display()
        );
    }
}

fn write_large(node: &Node, written: &mut Vec<usize>, count: usize) {
    for _ in 0..count {
        let number = written.len();
        node.put(&target(number), large_value(number));
        written.push(number);
    }
}

/// Asserts that these acknowledged values are intact.
fn read_large(node: &Node, numbers: impl Iterator<Item = usize>, when: &str) {
    for number in numbers {
        assert!(
            node.get(&target(number)) == Some(large_value(number)),
            "{when}: the acknowledged value {number} is lost or wrong"
        );
    }
}

/// Rebuilds a dead node's data directory as a power cut could have left it. Increments `incomplete_journals` if the
/// journal lacked the change in progress.
fn cut_power(
    node: &Node,
    mut disk: Disk,
    journal: &Path,
    incomplete_journals: &mut u32,
    random: &mut Random,
) -> Lost {
    let entries =
        powercut::read(journal).unwrap_or_else(|error| panic!("read the journal: {error}"));
    disk.follow(&entries);
    // The journal must be complete, or the simulated disk would differ from the node's. The exception is one change
    // in progress, which affects at most two names: applied, but not yet journalled or acknowledged.
    let mut settled = disk.clone();
    settled.settle();
    let differences = settled
        .differences(&node.data)
        .expect("read the data directory");
    assert!(
        differences.len() <= 2,
        "the shim has missed changes: {differences:#?}"
    );
    *incomplete_journals += u32::from(!differences.is_empty());
    let lost = disk.cut(random);
    fs::remove_dir_all(&node.data).expect("remove the data directory");
    disk.write_to(&node.data).expect("write the data directory");
    simulate_reboot(node);
    fs::remove_file(journal).expect("remove the journal");
    lost
}

/// A kind of storage file, and a predicate for its name.
#[derive(Debug, Clone, Copy)]
struct FileKind {
    name: &'static str,
    matches_name: fn(&str) -> bool,
    /// Only this many leading bytes are candidates for damage.
    prefix_bytes: usize,
    /// Whether damage to any of those bytes must be detected.
    must_be_detected: bool,
}

/// The start of the newest WAL is certain to hold acknowledged writes. The rest may be stale data of a recycled file.
/// Older WALs are no longer read.
const WAL_PREFIX_BYTES: usize = 16 * 1024;

fn choose_file<'a>(kind: FileKind, candidates: &'a [PathBuf], random: &mut Random) -> &'a PathBuf {
    match candidates.last() {
        Some(newest) if kind.name == "WAL" => newest,
        _ => &candidates[random.below(candidates.len())],
    }
}

const FILE_KINDS: [FileKind; 6] = [
    FileKind {
        name: "blob file",
        matches_name: |name| has_extension(name, "blob"),
        prefix_bytes: usize::MAX,
        must_be_detected: false,
    },
    FileKind {
        name: "SST file",
        matches_name: |name| has_extension(name, "sst"),
        prefix_bytes: usize::MAX,
        must_be_detected: false,
    },
    FileKind {
        name: "WAL",
        matches_name: |name| has_extension(name, "log"),
        prefix_bytes: WAL_PREFIX_BYTES,
        must_be_detected: true,
    },
    FileKind {
        name: "manifest",
        matches_name: |name| name.starts_with("MANIFEST"),
        prefix_bytes: usize::MAX,
        must_be_detected: false,
    },
    FileKind {
        name: "current",
        matches_name: |name| name == "CURRENT",
        prefix_bytes: usize::MAX,
        must_be_detected: true,
    },
    FileKind {
        name: "options",
        matches_name: |name| name.starts_with("OPTIONS"),
        prefix_bytes: usize::MAX,
        must_be_detected: false,
    },
];

fn has_extension(name: &str, wanted: &str) -> bool {
    Path::new(name)
        .extension()
        .is_some_and(|found| found == wanted)
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("read a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.push(path);
        }
    }
    found.sort();
    found
}

fn copy(from: &Path, to: &Path) {
    for file in files(from) {
        let path = to.join(file.strip_prefix(from).expect("inside"));
        fs::create_dir_all(path.parent().expect("a directory")).expect("create a directory");
        fs::copy(&file, &path).expect("copy a file");
    }
}

/// A node's reaction to a flipped bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reaction {
    /// It did not start.
    StartRefused,
    /// It started, and returned errors for some reads.
    ReadErrors,
    /// It logged the damage and corrected it, and every value was correct.
    Corrected,
    /// The bit is in data that is never read, and every value was correct.
    Harmless,
}

#[test]
fn a_flipped_bit_in_any_file_is_noticed_or_harmless_and_never_served() {
    let seed = seed();
    let mut random = Random(seed);
    let flips_each = if is_long() { 40 } else { 1 };
    let mut cluster = one_node("node-1");
    cluster.nodes[0].start(&Formation::Bootstrap);
    let mut written = Vec::new();
    // More than one memtable, so that some values are in SST files and the rest only in the WAL.
    write_large(&cluster.nodes[0], &mut written, 50);
    wait::until("a flush", READY_MAX, || {
        let found = files(&cluster.nodes[0].data);
        let exists = |extension| {
            found
                .iter()
                .any(|file| has_extension(&file.to_string_lossy(), extension))
        };
        (exists("sst") && exists("blob"))
            .then_some(())
            .ok_or("no SST or blob file")
    });
    cluster.nodes[0].kill();
    let image = cluster.folder().join("image");
    copy(&cluster.nodes[0].data, &image);
    for kind in FILE_KINDS {
        let candidates: Vec<PathBuf> = files(&image)
            .into_iter()
            .filter(|file| {
                let name = file
                    .file_name()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into_owned();
                (kind.matches_name)(&name)
                    && fs::metadata(file).is_ok_and(|metadata| metadata.len() > 0)
            })
            .collect();
        assert!(
            !candidates.is_empty(),
            "there is no {} to damage",
            kind.name
        );
        let mut reactions: BTreeMap<Reaction, u32> = BTreeMap::new();
        for _ in 0..flips_each {
            let node = &mut cluster.nodes[0];
            fs::remove_dir_all(&node.data).expect("remove the data directory");
            copy(&image, &node.data);
            let file = choose_file(kind, &candidates, &mut random);
            let damaged = node.data.join(file.strip_prefix(&image).expect("inside"));
            let mut bytes = fs::read(&damaged).expect("read a file");
            let range_bytes = bytes.len().min(kind.prefix_bytes);
            let (at, bit) = (random.below(range_bytes), random.below(8));
            bytes[at] ^= 1 << bit;
            fs::write(&damaged, bytes).expect("write a file");
            let what = format!(
                "TORC_SEED={seed}: bit {bit} of byte {at} of {}",
                damaged.display()
            );
            let reaction = reaction(node, &written, &what);
            let is_detected = reaction != Reaction::Harmless;
            assert!(is_detected || !kind.must_be_detected, "{what}: not noticed");
            *reactions.entry(reaction).or_default() += 1;
        }
        eprintln!("{}: {reactions:?}", kind.name);
    }
}

/// Starts a node on a damaged directory, and tries to read every value.
fn reaction(node: &mut Node, written: &[usize], what: &str) -> Reaction {
    let before = node.log().len();
    node.launch(&Formation::Known);
    let started = wait::until("a damaged node to start or to refuse", READY_MAX, || {
        if node.has_ended() {
            return Ok(false);
        }
        match node.ask(&Request::get("/health/ready")) {
            Ok(response) if response.status == 200 => Ok(true),
            other => Err(shown(other)),
        }
    });
    if !started {
        let status = node.wait_exit(READY_MAX);
        let output = node.log_since(before);
        assert!(!status.success(), "{what}: exited successfully: {output}");
        assert!(!output.contains("panicked"), "{what}: {output}");
        return Reaction::StartRefused;
    }
    let mut reaction = if node
        .log_since(before)
        .contains("this file is damaged; writing it again")
    {
        Reaction::Corrected
    } else {
        Reaction::Harmless
    };
    for number in written {
        match node.ask(&Request::get(&target(*number))) {
            Ok(response) if response.status == 200 => {
                assert!(
                    response.body == large_value(*number),
                    "{what}: a wrong value was served for {number}"
                );
            }
            Ok(response) if response.status >= 500 => reaction = Reaction::ReadErrors,
            // A node that exits on finding corruption has not served it either.
            Err(_) => reaction = Reaction::ReadErrors,
            other => panic!("{what}: value {number}: {}", shown(other)),
        }
        if node.has_ended() {
            break;
        }
    }
    node.kill();
    reaction
}
