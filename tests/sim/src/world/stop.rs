//! Graceful shutdown, in the shell's order: the node stops accepting requests, finishes the open ones, stops receiving
//! messages, and then stops writing. Its Merkle trees are saved for the next start.

use torc_protocol::shard_io::Input;
use torc_protocol::store::StateKey;
use torc_protocol::time::MS;

use super::node::Place;
use super::{Ev, World};

/// The stage of a node's shutdown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stopping {
    #[default]
    No,
    /// The node finishes its open requests, and clients use other nodes.
    Draining,
    /// The node receives no more messages, and its shards save their state.
    Saving,
}

impl World {
    pub(crate) fn stop(&mut self, node: usize) {
        if !self.nodes[node].serving || !self.nodes[node].is_open() {
            return;
        }
        self.note(format_args!("n{node} is stopped"));
        self.nodes[node].stopping = Stopping::Draining;
        self.input_all(node, || Input::Stop);
    }

    /// Advances the shutdown once the shards are idle.
    pub(super) fn continue_shutdown(&mut self, node: usize, life: u32) {
        if !self.alive(node, life) {
            return;
        }
        let this = &mut self.nodes[node];
        if this.slots.iter().any(|slot| !slot.shard.is_idle()) {
            self.schedule(5 * MS, Ev::Stop { node, life });
        } else if this.stopping == Stopping::Draining {
            this.stopping = Stopping::Saving;
            self.input_all(node, || Input::Save);
        } else {
            self.check_saved_trees(node);
            self.nodes[node].disk.close(&mut self.rng);
            self.note(format_args!("n{node} has stopped"));
            self.down(node);
            let down = self.rng.tailed(200 * MS);
            self.schedule(down, Ev::Restart { node });
        }
    }

    fn input_all(&mut self, node: usize, input: impl Fn() -> Input) {
        let life = self.nodes[node].life;
        for shard in 0..self.nodes[node].slots.len() as u8 {
            self.input(Place { node, life, shard }, input());
        }
        self.schedule(5 * MS, Ev::Stop { node, life });
    }

    /// Restores the Merkle trees that the previous life saved. They are removed from disk before any write, so a crash
    /// leaves none.
    pub(super) fn restore_trees(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        for (key, tree) in this.disk.take_trees() {
            let StateKey::Tree(bucket, partition) = key else {
                continue;
            };
            for slot in &mut this.slots {
                slot.shard.restore_tree(bucket, partition, tree.clone());
            }
        }
    }
}
