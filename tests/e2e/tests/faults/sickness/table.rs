//! Crosses faults with operations, on five nodes, with clients on the sound ones. The simulator runs every cell. These cover
//! each row and each column, and the long form runs all cells.

use std::thread;

use torc_e2e::cluster::Formation;
use torc_e2e::redis::Client;
use torc_e2e::workload::Random;

use super::*;
use crate::damage;

pub(super) const MEMBERS: usize = 5;
const SPARE: usize = MEMBERS;
const KEYS: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    Dead,
    Paused,
    HungFsync,
    HungReads,
    ReadErrors,
    DamagedBlock,
    CutOff,
    CutLink,
}

impl Fault {
    pub(super) const ALL: [Self; 8] = [
        Self::Dead,
        Self::Paused,
        Self::HungFsync,
        Self::HungReads,
        Self::ReadErrors,
        Self::DamagedBlock,
        Self::CutOff,
        Self::CutLink,
    ];
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Operation {
    Lww,
    Siblings,
    Linearizable,
    Transaction,
    BlockingPop,
    Join,
    Leave,
    Replacement,
    Revocation,
    Backup,
}

pub(super) struct Cell {
    pub(super) ward: Ward,
    fault: Fault,
    /// It is the first replica of the key `q` in the bucket `atomic`, and so that key's proposer and home.
    sick: usize,
    pub(super) sound: Vec<usize>,
}

fn value(key: usize) -> String {
    format!("{:x}", Random(key as u64).next_u64()).repeat(64)
}

fn run(fault: Fault, operation: Operation) {
    eprintln!("{fault:?} with {operation:?}");
    let mut cell = Cell::start(fault);
    if operation == Operation::Revocation {
        return cell.revoke();
    }
    // The link that the operation needs most. A replacement needs both remaining replicas, dead or sick.
    let other_end = match operation {
        Operation::Join => SPARE,
        Operation::Replacement => cell.sound[2],
        _ => cell.sound[0],
    };
    cell.inject(other_end);
    if other_end != SPARE || fault != Fault::CutLink {
        cell.wait_named(None);
    }
    match operation {
        Operation::Lww => cell.write_and_read("default"),
        Operation::Siblings => cell.write_and_read("carts"),
        Operation::Linearizable => cell.write_and_read("atomic"),
        Operation::Transaction => cell.transact(),
        Operation::BlockingPop => cell.pop(),
        Operation::Join => cell.join(None),
        Operation::Leave => cell.leave(),
        Operation::Replacement => cell.replace(),
        Operation::Backup => cell.back_up(),
        Operation::Revocation => unreachable!(),
    }
    for key in 0..KEYS {
        let found = cell
            .client()
            .get(&format!("/kv/default/{key}?deadline=20s"));
        assert_eq!(found, Some(value(key).into_bytes()), "key {key}");
    }
}

impl Cell {
    pub(super) fn start(fault: Fault) -> Self {
        let ward = Ward::start(MEMBERS);
        for key in 0..KEYS {
            ward.node(0)
                .put(&format!("/kv/default/{key}?w=all&deadline=20s"), value(key));
        }
        let sick = ward.cluster.replicas_of("atomic", "q")[0];
        let sound = (0..MEMBERS).filter(|&it| it != sick).collect();
        Self {
            ward,
            fault,
            sick,
            sound,
        }
    }

    /// Returns a node that no operation removes, and that reaches all others.
    fn client(&self) -> &Node {
        self.ward.node(self.sound[1])
    }

    pub(super) fn inject(&mut self, other_end: usize) {
        let (ward, sick) = (&mut self.ward, self.sick);
        match self.fault {
            Fault::Dead => ward.cluster.nodes[sick].kill(),
            Fault::Paused => ward.node(sick).pause(),
            Fault::HungFsync => ward.switch_on(sick, "syncs"),
            Fault::HungReads => ward.switch_on(sick, "reads"),
            Fault::ReadErrors => ward.switch_on(sick, "errors"),
            Fault::DamagedBlock => {
                damage::flip_in_records(&mut ward.cluster.nodes[sick], 0.5);
                // These read the node's own replicas.
                for key in 0..KEYS {
                    let _ = ward
                        .node(sick)
                        .ask(&Request::get(&format!("/kv/default/{key}?r=one")));
                }
            }
            Fault::CutOff => ward.cut_off(sick),
            Fault::CutLink => ward.cut(sick, other_end),
        }
    }

    fn wait_named(&self, token: Option<&str>) {
        let Node { name, http, .. } = self.ward.node(self.sick);
        let text = match self.fault {
            Fault::Dead | Fault::Paused | Fault::CutOff => format!("{name} ({http}) is down"),
            // Its threads may all hang, like those of a paused node.
            Fault::HungReads => format!("{name} ({http})"),
            Fault::HungFsync => format!("The disk of {name} is stalled"),
            Fault::ReadErrors => format!("{name} cannot read its disk"),
            Fault::DamagedBlock => format!("{name} has healed damaged files"),
            Fault::CutLink => format!("cannot reach {name}"),
        };
        for &node in &self.sound {
            wait::until(&format!("the status to say {text:?}"), READY_MAX, || {
                let request = with_token(Request::get("/status"), token.unwrap_or("none"));
                let status = self.ward.node(node).ask_admin(&request)?.text();
                status.contains(&text).then_some(()).ok_or(status)
            });
        }
    }

    /// Every request must succeed at its first attempt, within the default deadline.
    fn write_and_read(&self, bucket: &str) {
        for &node in &self.sound {
            for key in (0..16).map(|it| format!("/kv/{bucket}/{node}-{it}")) {
                self.ward.node(node).put(&key, "v");
                assert_eq!(self.ward.node(node).get(&key), Some(b"v".to_vec()));
            }
        }
    }

    fn transact(&self) {
        let body = json!({"ops": [{"op": "incr", "key": "q"}, {"op": "incr", "key": "r"}]});
        for &node in &self.sound {
            let response = self
                .ward
                .node(node)
                .ask(&json_request("POST", "/kv/atomic/_txn", &body))
                .unwrap();
            assert_eq!(response.status, 200, "{}", response.text());
        }
        assert_eq!(self.client().get("/kv/atomic/r"), Some(b"4".to_vec()));
    }

    /// Four workers make the list busy, so that its commands go to its home.
    fn pop(&self) {
        let retries = || {
            self.sound
                .iter()
                .map(|&it| self.ward.node(it).count("torc_resp_retries_total", &[]))
                .sum::<f64>()
        };
        let before = retries();
        thread::scope(|scope| {
            for &node in &self.sound {
                let mut client = Client::connect(self.ward.resp[node]);
                scope.spawn(move || {
                    (0..25)
                        .for_each(|_| client.expect("RPUSH q job => :...\nBLPOP q 0 => [q job]"));
                });
            }
        });
        assert!(retries() <= before, "no attempt has timed out");
    }

    fn join(&mut self, replaces: Option<usize>) {
        let replaced = replaces.map(|it| format!("--replace={}", self.ward.node(it).name));
        let contact = self.ward.network.front(self.sound[1]);
        let spare = &mut self.ward.cluster.nodes[SPARE];
        spare.options.arguments.extend(replaced);
        spare.launch(&Formation::Join(vec![contact]));
        self.wait_ring(|members| members.iter().any(|it| it == "node-6"));
    }

    fn wait_ring(&self, is_done: impl Fn(&[String]) -> bool) {
        wait::until("the end of the ring change", 2 * READY_MAX, || {
            let is_over = is_done(&self.client().members()?) && !self.client().is_changing()?;
            is_over
                .then_some(())
                .ok_or_else(|| self.client().operate("status").1)
        });
    }

    fn leave(&self) {
        let name = &self.ward.node(self.sound[0]).name;
        self.client()
            .assert_command(&format!("ring leave {name} --yes --no-wait"), 0, "");
        self.wait_ring(|members| !members.contains(name));
    }

    /// Replaces the sick node. One that still serves must not be replaced, so another member is lost instead.
    fn replace(&mut self) {
        let mut lost = self.sick;
        if matches!(self.fault, Fault::DamagedBlock | Fault::CutLink) {
            lost = self.sound[0];
            self.ward.cluster.nodes[lost].kill();
        }
        self.join(Some(lost));
    }

    fn revoke(&mut self) {
        if self.fault == Fault::DamagedBlock {
            // The commands that damage a node send no token.
            self.inject(self.sound[0]);
            self.wait_named(None);
        }
        let [root, old] = self.ward.require_tokens();
        if self.fault != Fault::DamagedBlock {
            self.inject(self.sound[0]);
        }
        self.wait_named(Some(&root));
        self.ward
            .administer(self.sound[1], Request::delete("/tokens/old"), &root);
        let read = with_token(Request::get("/kv/default/0"), &old);
        let may_respond = [
            Fault::HungFsync,
            Fault::ReadErrors,
            Fault::DamagedBlock,
            Fault::CutLink,
        ]
        .contains(&self.fault);
        for node in self
            .sound
            .iter()
            .copied()
            .chain(may_respond.then_some(self.sick))
        {
            // The revocation does not wait for a node that counts as down.
            wait::until(
                "the token to be refused",
                std::time::Duration::from_secs(5),
                || {
                    let status = self.ward.node(node).ask(&read)?.status;
                    (status == 401 || (status == 503 && node == self.sick))
                        .then_some(())
                        .ok_or(status.to_string())
                },
            );
        }
    }

    fn back_up(&self) {
        let folder = self.ward.cluster.folder().join("backups");
        let words = format!(
            "backup create {} --node {}",
            folder.display(),
            self.client().http
        );
        self.client()
            .assert_command(&words, 0, &format!("{KEYS} keys"));
    }
}

macro_rules! cells {
    ($($name:ident: $fault:ident, $operation:ident;)+) => {$(
        #[test]
        fn $name() {
            run(Fault::$fault, Operation::$operation);
        }
    )+};
}

cells! {
    siblings_beside_a_dead_node: Dead, Siblings;
    transaction_beside_a_paused_node: Paused, Transaction;
    pop_beside_a_hung_fsync: HungFsync, BlockingPop;
    revocation_beside_a_hung_fsync: HungFsync, Revocation;
    leave_beside_a_hung_fsync: HungFsync, Leave;
    linearizable_beside_hung_reads: HungReads, Linearizable;
    replacement_of_a_node_with_read_errors: ReadErrors, Replacement;
    backup_beside_a_damaged_block: DamagedBlock, Backup;
    lww_beside_a_node_that_is_cut_off: CutOff, Lww;
    join_beside_a_cut_link: CutLink, Join;
    leave_beside_a_cut_link: CutLink, Leave;
}

mod long {
    use super::Operation as O;
    use super::{Fault, run};

    macro_rules! rows {
        ($($name:ident: $fault:ident;)+) => {$(
            #[test]
            fn $name() {
                let requests = [O::Lww, O::Siblings, O::Linearizable, O::Transaction, O::BlockingPop];
                for operation in [requests, [O::Join, O::Leave, O::Replacement, O::Revocation, O::Backup]].concat() {
                    run(Fault::$fault, operation);
                }
            }
        )+};
    }

    rows! {
        dead: Dead;
        paused: Paused;
        hung_fsync: HungFsync;
        hung_reads: HungReads;
        read_errors: ReadErrors;
        damaged_block: DamagedBlock;
        cut_off: CutOff;
        cut_link: CutLink;
    }
}
