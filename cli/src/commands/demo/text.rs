//! The demo's output: addresses, and commands to copy.

use std::env;
use std::fmt::Write as _;
use std::path::Path;

use crate::support::local::cluster::Cluster;
use crate::support::local::home::Home;
use crate::support::local::node::Node;
use crate::support::local::ports::address;

/// Returns the text printed once the cluster is ready. Each command works unmodified, in this order.
pub(crate) fn welcome(cluster: &Cluster) -> String {
    let nodes: Vec<&Node> = cluster.members().collect();
    let urls: Vec<String> = nodes
        .iter()
        .map(|node| format!("http://{}", address(node.ports.http)))
        .collect();
    // With fewer than three nodes, the first replaces the missing ones.
    let url = |at: usize| urls.get(at).unwrap_or(&urls[0]);
    let (one, two, three) = (url(0), url(1), url(2));
    let torc = program();
    let first = &nodes[0].ports;
    let console = address(first.admin);
    let resp = nodes[0].resp.as_ref().map_or(0, |resp| resp.port);
    let node_flag = address_flag("node", first.http, 8081);
    let admin_flag = address_flag("admin", first.admin, 9081);
    let (count, last) = (nodes.len(), nodes[nodes.len() - 1].number);
    let mut text = String::new();
    // Writing into a String cannot fail.
    let _ = writeln!(
        text,
        "\n{} is ready{} (durability {}):",
        if count == 1 {
            "One node".to_owned()
        } else {
            format!("A cluster of {count} nodes")
        },
        if cluster.is_new() {
            ""
        } else {
            " again, with its data"
        },
        cluster.durability
    );
    for node in &nodes {
        let _ = writeln!(
            text,
            "  {:8} {}http://{}   admin http://{}   log {}",
            node.name(),
            node.region()
                .map_or_else(String::new, |it| format!("{it:4} ")),
            address(node.ports.http),
            address(node.ports.admin),
            node.log.display()
        );
    }
    let _ = write!(
        text,
        "
In a browser: http://{console}/ is the console, {one}/docs the interactive API reference.

Try these in a second terminal:

  # Read a sample key, write a key, read it from another node, and show its headers.
  curl -i {one}/kv/default/hello
  curl -i -X PUT -H 'Content-Type: text/plain' --data-binary 'what a day' {one}/kv/default/today
  curl -i {two}/kv/default/today
  curl -I {three}/kv/default/today

  # Write with a 30 s TTL; wait for all replicas; read from the nearest replica only.
  curl -i -X PUT --data-binary 'for a while' '{one}/kv/default/session?ttl=30s'
  curl -i -X PUT --data-binary 'very safe' '{two}/kv/default/safe?w=all'
  curl -i '{three}/kv/default/safe?r=one'

  # List and delete keys.
  curl -i '{one}/kv/default?prefix=fruit/'
  curl -i -X DELETE {two}/kv/default/today

  # The bucket `atomic` is linearizable: an atomic counter and a lock.
  curl -i -X POST '{one}/kv/atomic/visits?incr=1'
  {torc} lock -b atomic report{node_flag} -- printenv TORC_FENCING_TOKEN

  # Redis clients work too. Database 0 is the bucket `atomic`, and database 1 is `default`.
  redis-cli -p {resp} INCR visits

  # The bucket `carts` keeps siblings: a write replaces only the values that its client has read.
  curl -i -X PUT {one}/kv/carts/42 -d milk
  curl -i -X PUT {two}/kv/carts/42 -d bread
  {torc} get -b carts 42 --output json{node_flag}

  # Use the torc CLI to read, write and inspect the cluster.
  {torc} get hello{node_flag}
  echo 'good evening' | {torc} put hello{node_flag}
  {torc} changes --prefix fruit/{node_flag}
  {torc} status{admin_flag}
  {torc} ring show{admin_flag}
  {torc} ring owners hello{admin_flag}
"
    );
    text.push_str(&region_tour(cluster, &torc, &admin_flag).unwrap_or_default());
    if count > 1 {
        let _ = write!(
            text,
            "
  # Kill a node (kill -9) and keep reading and writing; then restart it and watch it catch up.
  {torc} demo kill {last}
  {torc} status --watch{admin_flag}
  {torc} demo restart {last}
  {torc} demo ls
"
        );
    }
    let _ = write!(
        text,
        "
  # Show the Prometheus metrics, and run a benchmark with an HTML report.
  curl -s http://{}/metrics
  {torc} bench run --demo --html report.html
",
        address(first.admin)
    );
    let _ = writeln!(
        text,
        "\nCtrl-C stops the demo{}",
        match &cluster.home.name {
            None => " and deletes its data.".to_owned(),
            Some(name) => format!("; the data is kept for the next `torc demo --keep {name}`."),
        }
    );
    text
}

/// Returns the commands that demonstrate regions, if the cluster has several.
fn region_tour(cluster: &Cluster, torc: &str, admin_flag: &str) -> Option<String> {
    let rtt = cluster.wan.as_ref()?.settings().rtt.as_millis();
    let near = cluster.members().next()?;
    let far = cluster
        .members()
        .find(|node| node.region() != near.region())?;
    let mut others: Vec<&str> = cluster.members().filter_map(Node::region).collect();
    others.sort_unstable();
    others.dedup();
    let cut = far.region()?;
    others.retain(|region| *region != cut);
    let others = others.join(",");
    let (near, far) = (address(near.ports.http), address(far.ports.http));
    Some(format!(
        "
  # Regions are {rtt} ms apart. `local` waits for one region, `each` for all; a region that is cut off keeps serving.
  curl -i -X PUT --data-binary 'everywhere' 'http://{near}/kv/default/news?w=each'
  curl -i 'http://{far}/kv/default/news?r=local'
  {torc} demo partition '{cut}|{others}'
  curl -i -X PUT --data-binary 'written in {cut}' http://{far}/kv/default/news
  {torc} status{admin_flag}
  {torc} demo heal
"
    ))
}

/// Returns the flag that names a port, unless the port is its default.
fn address_flag(name: &str, port: u16, default: u16) -> String {
    if port == default {
        return String::new();
    }
    format!(" --{name} {}", address(port))
}

/// Returns the text printed at exit.
pub(crate) fn farewell(home: &Home) -> String {
    match home.name {
        None => "stopped; all data deleted".to_owned(),
        Some(_) => format!("stopped; the data is in {}", home.path.display()),
    }
}

/// Returns the command that runs this binary: `torc` if `PATH` resolves to it, otherwise its path.
fn program() -> String {
    let Ok(own) = env::current_exe() else {
        return "torc".to_owned();
    };
    let in_path = env::var_os("PATH").is_some_and(|path| {
        env::split_paths(&path)
            .map(|directory| directory.join("torc"))
            .find(|path| path.is_file())
            .is_some_and(|path| path.canonicalize().ok() == own.canonicalize().ok())
    });
    if in_path {
        "torc".to_owned()
    } else {
        quoted(&own)
    }
}

fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b"/._-+".contains(&b));
    if is_plain {
        text
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}
