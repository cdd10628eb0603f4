//! Chooses the subnet of a stack's `side` network, which has fixed addresses.

use std::net::Ipv4Addr;
use std::process::Command;

use super::stack::docker;

/// Returns `TORC_SIDE_NET` for the stack that owns `port`.
///
/// The engine sometimes refuses to remove an empty network, so the subnet of a finished test can still be in use.
pub(super) fn free(port: u16) -> String {
    let mut used = String::new();
    for network in docker(&["network", "ls", "--quiet"]).split_whitespace() {
        let format = "{{range .IPAM.Config}}{{.Subnet}} {{end}}";
        // A network that another test has just removed prints nothing.
        let output = Command::new("docker")
            .args(["network", "inspect", "--format", format, network])
            .output()
            .expect("run docker");
        used += &String::from_utf8_lossy(&output.stdout);
    }
    choose(port, &used)
}

/// Picks a /24 of 198.18.0.0/15, which RFC 2544 reserves for tests and the engine never assigns.
/// The first candidate depends on the port, so stacks that start at the same time choose different ones.
fn choose(port: u16, used: &str) -> String {
    const FIRST: u32 = Ipv4Addr::new(198, 18, 0, 0).to_bits();
    const COUNT: u32 = 512;
    let subnet = (0..COUNT)
        .map(|step| FIRST + (u32::from(port) + step) % COUNT * 256)
        .find(|&subnet| !used.split_whitespace().any(|cidr| overlaps(subnet, cidr)))
        .expect("the engine's networks use all of 198.18.0.0/15");
    let [a, b, c, _] = subnet.to_be_bytes();
    format!("{a}.{b}.{c}")
}

fn overlaps(subnet: u32, cidr: &str) -> bool {
    let (address, length) = cidr.split_once('/').expect("a subnet in CIDR notation");
    let length: u32 = length.parse().expect("a prefix length");
    address
        .parse::<Ipv4Addr>()
        .is_ok_and(|address| (address.to_bits() ^ subnet).leading_zeros() >= length.min(24))
}

#[test]
fn each_block_of_ports_has_its_own_subnet() {
    let first_ports = (12_000..20_000).step_by(200);
    let subnets: std::collections::BTreeSet<_> = first_ports.map(|port| choose(port, "")).collect();
    assert_eq!(subnets.len(), 40);
}

#[test]
fn subnets_in_use_are_skipped() {
    for (used, chosen) in [
        ("172.17.0.0/16 fd00::/64 198.18.225.0/24", "198.18.224"),
        ("198.18.224.0/24", "198.18.225"),
        ("198.18.224.128/25", "198.18.225"),
        ("198.18.0.0/16", "198.19.0"),
    ] {
        assert_eq!(choose(12_000, used), chosen, "{used}");
    }
}
