//! Flips one bit at a random place of a node's files, again and again, and sometimes kills the node while it heals.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use super::*;

/// What came of a flip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    /// The place is not in use, or RocksDB has a way around it.
    Harmless,
    Healed,
    HealedAfterKill,
    /// The node has named the command, which the test then runs.
    Replaced,
}

/// Chooses among all files, or among the bytes of the data files.
fn choose(node: &Node, random: &mut Random) -> (PathBuf, u64) {
    let mut all = files(&node.data.join("db"));
    let is_data = |it: &(PathBuf, u64)| {
        it.0.extension()
            .is_some_and(|it| it == "sst" || it == "blob")
    };
    // A node that has never restarted has only its WAL.
    if random.below(4) == 0 || !all.iter().any(is_data) {
        all.push((node.data.join("MARK"), 4_160));
        let (path, len) = all.swap_remove(random.below(all.len()));
        return (path, random.next_u64() % len);
    }
    all.retain(is_data);
    let mut offset = random.next_u64() % all.iter().map(|it| it.1).sum::<u64>();
    for (path, len) in all {
        if offset < len {
            return (path, offset);
        }
        offset -= len;
    }
    unreachable!()
}

/// Returns whether damage in this file may stop a node: the WAL, the MANIFEST, and the state that no other node has.
fn may_stop(path: &Path) -> bool {
    match path.extension().and_then(|it| it.to_str()) {
        Some("log") => true,
        Some("sst") => matches!(
            family_of(&fs::read(path).unwrap()),
            Some("state" | "agreement")
        ),
        _ => path.to_str().unwrap().contains("/MANIFEST-"),
    }
}

/// Returns whether the node cannot go on.
fn is_beyond_healing(node: &mut Node, logged: usize, may_stop: bool) -> bool {
    let (has_ended, log) = (node.has_ended(), node.log_since(logged));
    if !has_ended && !log.contains("Healing has failed (the node's own state is damaged") {
        return false;
    }
    assert!(log.contains("--replace"), "{log}");
    assert!(may_stop, "{log}");
    true
}

fn replace(cluster: &mut Cluster, victim: usize) {
    let contact = cluster.nodes[(victim + 1) % 3].peer;
    let node = &mut cluster.nodes[victim];
    node.kill();
    fs::remove_dir_all(&node.data).unwrap();
    node.options
        .arguments
        .push(format!("--replace={}", node.name));
    node.start(&Formation::Join(vec![contact]));
    node.options.arguments.pop();
}

/// Starts the damaged node, makes it read all of its files, and waits for the result.
fn heal(
    cluster: &mut Cluster,
    victim: usize,
    may_stop: bool,
    mut kill_after: Option<Duration>,
) -> End {
    let node = &mut cluster.nodes[victim];
    let (logged, mut was_killed) = (node.log().len(), false);
    node.launch(&Formation::Known);
    let is_lost = wait::until("the node to read all of its files", 4 * READY_MAX, || {
        if is_beyond_healing(node, logged, may_stop) {
            return Ok(true);
        }
        if node.log_since(logged).contains("damaged files (")
            && let Some(pause) = kill_after.take()
        {
            wait::until("the copy", READY_MAX, || {
                node.log_since(logged)
                    .contains("healing: copying")
                    .then_some(())
                    .ok_or("")
            });
            thread::sleep(pause);
            node.kill();
            node.launch(&Formation::Known);
            was_killed = true;
        }
        // A compaction skips blobs that stay where they are.
        let is_sound = node.operate("status --check").0 == Some(0)
            && node.operate("compact").0 == Some(0)
            && node
                .ask(&Request::get("/kv/default?r=all&values=true&limit=1000"))?
                .status
                == 200
            && !node
                .ask(&Request::get("/health"))?
                .text()
                .contains("corrupt data")
            && node.operate("status --check").0 == Some(0);
        is_sound.then_some(false).ok_or_else(|| node.log_end())
    });
    match (is_lost, node.log_since(logged).contains("healing: copying")) {
        (true, _) => {
            replace(cluster, victim);
            End::Replaced
        }
        (_, true) if was_killed => End::HealedAfterKill,
        (_, true) => End::Healed,
        (_, false) => End::Harmless,
    }
}

fn run(part: u64, flips: usize) {
    let (mut cluster, mut keys) = (cluster(3), Keys::new(true));
    let (mut random, mut ends) = (Random(seed() ^ part << 32), BTreeMap::<_, usize>::new());
    cluster.nodes[0].assert_command("bucket update default --changes 1MiB", 0, "");
    keys.change(&cluster.nodes[0], 1_000);
    for _ in 0..flips {
        let victim = random.below(3);
        let other = (victim + 1) % 3;
        // The first changes end in files of their own, above older versions of their keys.
        keys.change(&cluster.nodes[victim], 200);
        let node = &mut cluster.nodes[victim];
        if random.below(4) == 0 {
            node.kill();
        } else {
            node.stop();
        }
        let (path, offset) = choose(node, &mut random);
        let may_stop = may_stop(&path);
        flip(&path, offset, random.below(8));
        keys.change(&cluster.nodes[other], 100);
        let kill_after =
            (random.below(3) == 0).then(|| Duration::from_millis(random.below(600) as u64));
        let end = heal(&mut cluster, victim, may_stop, kill_after);
        eprintln!("{} at {offset}: {end:?}", path.display());
        *ends.entry(end).or_default() += 1;
        wait_healthy(&cluster.nodes[other]);
        cluster.wait_synced();
        keys.assert_listed(&cluster.nodes[victim]);
        cluster.nodes[victim].stop();
        keys.assert_stored(&cluster.nodes[victim]);
        cluster.nodes[victim].start(&Formation::Known);
    }
    keys.stop_and_compare(&mut cluster);
    eprintln!("{ends:?}");
    assert!(ends.contains_key(&End::Healed) || ends.contains_key(&End::HealedAfterKill));
}

#[test]
fn random_flips_lose_no_write_and_bring_no_key_back() {
    run(0, 6);
}

/// Together, 200 flips.
mod long {
    macro_rules! parts {
        ($($name:ident: $part:literal,)+) => {$(
            #[test]
            fn $name() {
                super::run($part, 25);
            }
        )+};
    }

    parts! { part_1: 1, part_2: 2, part_3: 3, part_4: 4, part_5: 5, part_6: 6, part_7: 7, part_8: 8, }
}
