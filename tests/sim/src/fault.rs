//! Injects faults and ends them.

use torc_protocol::record::{Kind, Parts, Record};
use torc_protocol::shard_io::Input;
use torc_protocol::store::StateKey;
use torc_protocol::time::{MS, SECOND};
use torc_ring::{Bucket, Config, ConfigVersion};

use crate::world::{EPOCH, Ev, Fate, FaultEnd, Node, World};

/// Returns how many members may lose their data permanently without losing a write that a majority of its replicas
/// acknowledged, or the majority that decides configs. Of two replicas, one may be lost.
fn losses_max(config: &Config) -> usize {
    let target = config.target.as_ref().unwrap_or(&config.current);
    let members = config.current.len().min(target.len());
    (replicas_min(config) / 2).min(members.saturating_sub(1) / 2)
}

/// Returns the minimum number of replicas of any key, in either ring.
fn replicas_min(config: &Config) -> usize {
    let replicas = |bucket: &Bucket| usize::from(bucket.n.min(config.target_replicas(bucket)));
    let target = config.target.as_ref().unwrap_or(&config.current);
    let members = config.current.len().min(target.len());
    let owners = config.buckets.iter().map(replicas).min().unwrap_or(0);
    owners.min(members)
}

impl World {
    /// Injects one fault of a kind that this run enables, and schedules the next. A new kind needs a weight in
    /// [`crate::plan::Faults`] and an arm here.
    pub(crate) fn fault(&mut self) {
        let faults = &self.faults;
        let weights = [
            faults.cuts,
            faults.crashes,
            faults.pauses,
            faults.full,
            faults.jumps,
            faults.configs,
            faults.power,
            faults.wipes,
            faults.images,
            faults.rot,
            faults.lags,
            faults.twins,
            faults.relics,
            faults.changes,
            faults.stops,
            faults.addresses,
            faults.region_cuts,
            faults.region_losses,
            faults.absences,
        ];
        let total: u64 = weights.iter().sum();
        let after = self.rng.tailed(faults.every);
        if total > 0 {
            let mut at = self.rng.below(total);
            let mut kind = 0;
            while at >= weights[kind] {
                at -= weights[kind];
                kind += 1;
            }
            let node = self.rng.below(self.nodes.len() as u64) as usize;
            let node = self.aim_at_cut(node, matches!(kind, 5 | 13));
            let number = self.next_fault;
            self.next_fault += 1;
            if self.plan.skip.contains(&number) {
                self.schedule(after, Ev::Fault);
                return;
            }
            self.note(format_args!("fault {number}"));
            match kind {
                0 => self.cut(node),
                1 => self.crash_some(node),
                2 => self.pause(node),
                3 => self.fill_disk(node),
                4 => self.jump(node),
                5 => self.new_configs(node),
                6 if self.faults.holes > 0 && self.rng.chance(self.faults.holes) => {
                    self.damage(node);
                }
                6 => self.prepare_power_cut(node),
                7 => self.lose_data(node),
                8 => self.take_or_restore_image(node),
                9 => self.rot(node),
                10 => self.slow_link(node),
                11 => self.twin(node),
                12 => self.lose_file(node),
                13 => self.change_ring(node),
                15 => self.change_addresses(node),
                16 => self.cut_region(node),
                17 => self.destroy_region(node),
                18 => self.rotate_absence(),
                _ => {
                    self.count("fault: stopped in order");
                    self.stop(node);
                }
            }
        }
        self.schedule(after, Ev::Fault);
    }

    fn pause(&mut self, node: usize) {
        self.count("fault: pause");
        let span = self.rng.tailed(300 * MS);
        self.note(format_args!("n{node} pauses for {span}"));
        let this = &mut self.nodes[node];
        this.paused_until = this.paused_until.max(self.now + span);
    }

    fn fill_disk(&mut self, node: usize) {
        self.count("fault: disk full");
        self.note(format_args!("n{node} disk full"));
        self.nodes[node].disk.full = true;
        let span = self.rng.tailed(500 * MS);
        // The reserve is needed only if most replicas are full.
        for other in 0..self.nodes.len() {
            if self.plan.has_collections() && self.rng.chance(800) {
                let disk = &mut self.nodes[other].disk;
                (disk.full, disk.has_reserve) = (true, true);
                self.schedule(span, Ev::EndFault(FaultEnd::Full(other)));
            }
        }
        if span.is_multiple_of(3) {
            // The node drops its hints. The disk itself refuses new ones.
            self.mail_all(node, || Input::SpareSpace(0));
            self.mail_all(node, || Input::SpareSpace(u64::MAX));
        }
        if span % 3 == 1 && self.faults.absences > 0 {
            self.count("fault: transfers paused");
            self.mail_all(node, || Input::TransferAllowance(span % 200));
        }
        // One full disk in twenty is fixed late, so the ring changes and floors rise meanwhile.
        let span = if span.is_multiple_of(20) {
            20 * span
        } else {
            span
        };
        self.schedule(span, Ev::EndFault(FaultEnd::Full(node)));
    }

    pub(crate) fn free_disk(&mut self, node: usize) {
        self.nodes[node].disk.full = false;
        if self.plan.faults.absences > 0 {
            self.mail_all(node, || Input::TransferAllowance(u64::MAX));
        }
    }

    /// Cuts one node off from some of the others, in one direction or in both.
    fn cut(&mut self, node: usize) {
        self.count("fault: cut");
        let span = self.rng.tailed(500 * MS);
        let directions = self.rng.below(3);
        for other in 0..self.nodes.len() {
            if other == node || self.rng.chance(400) {
                continue;
            }
            if directions != 0 {
                self.cuts.insert((node, other));
            }
            if directions != 1 {
                self.cuts.insert((other, node));
            }
            self.schedule(span, Ev::EndFault(FaultEnd::Cut(node, other)));
        }
        self.note(format_args!(
            "links of n{node} are cut, ways {directions}, for {span}"
        ));
    }

    /// Cuts all links into a node for a while.
    pub(crate) fn cut_incoming(&mut self, node: usize) {
        let span = self.rng.tailed(500 * MS);
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            self.cuts.insert((other, node));
            self.schedule(span, Ev::EndFault(FaultEnd::Cut(node, other)));
        }
        self.note(format_args!("n{node} receives nothing for {span}"));
    }

    /// Kills one node, sometimes all of them.
    fn crash_some(&mut self, node: usize) {
        let all = self.rng.chance(100);
        for victim in 0..self.nodes.len() {
            if (victim == node || all) && self.nodes[victim].is_up() {
                self.count("fault: crash");
                self.crash(victim);
                let down = self.rng.tailed(200 * MS);
                self.schedule(down, Ev::Restart { node: victim });
                // A machine's clock may be set while it boots.
                if self.faults.jumps > 0 && self.rng.chance(300) {
                    self.jump(victim);
                }
            }
        }
    }

    /// Prepares a power cut. It often comes just after the node has responded to a client, while another node receives
    /// nothing. The third replica then has the only copy of the unsynced writes, and no node has a hint.
    fn prepare_power_cut(&mut self, node: usize) {
        if self.rng.chance(300) {
            self.cut_power(node);
            return;
        }
        let others: Vec<usize> = (0..self.nodes.len()).filter(|at| *at != node).collect();
        if self.plan.regions.is_some() {
            self.confine_to_neighbour(node);
        } else if !others.is_empty() {
            let other = self.rng.pick(&others);
            self.cut_incoming(other);
        }
        self.doomed = Some(node);
    }

    /// Cuts a machine's power, which loses its unsynced data. Only one node at a time may be missing such data, because
    /// writes that two of three replicas have lost cannot be recovered.
    pub(crate) fn cut_power(&mut self, node: usize) {
        let Some(latest) = self.agreed.latest() else {
            return;
        };
        let id = self.nodes[node].member.id;
        let mut others = self.nodes.iter().filter(|other| other.member.id != id);
        let are_others_intact = others
            .all(|other| !other.disk.lost && !other.relics && !latest.recovers(other.member.id));
        if self.faults.power == 0
            || !are_others_intact
            || !self.nodes[node].is_up()
            || !self.may_recover(node)
        {
            return;
        }
        self.count("fault: power cut");
        self.lose_power(node);
        self.hide_neighbour(node);
        let down = self.rng.tailed(200 * MS);
        self.schedule(down, Ev::Restart { node });
    }

    /// Returns whether other replicas have what a majority acknowledged, should this node lose it.
    pub(crate) fn may_recover(&self, node: usize) -> bool {
        self.agreed.latest().is_some_and(|it| replicas_min(it) >= 2)
            && self.regional_losses_max(node) > 0
    }

    pub(crate) fn jump(&mut self, node: usize) {
        self.count("fault: clock jump");
        if self.faults.long_jumps > 0 && self.rng.chance(200) {
            return self.long_jump(node);
        }
        let drift = self.plan.drift_max;
        let size = self
            .rng
            .pick(&[MS, 100 * MS, SECOND, drift / 2, 2 * drift, 600 * SECOND]);
        let size = i64::try_from(self.rng.below(size)).unwrap_or(0);
        let offset = self.nodes[node].offset + if self.rng.chance(500) { size } else { -size };
        self.ahead_max = self.ahead_max.max(u64::try_from(offset).unwrap_or(0));
        self.set_clock(node, offset);
        let span = self.rng.tailed(2 * SECOND);
        self.schedule(span, Ev::EndFault(FaultEnd::Clock(node)));
    }

    /// Returns whether all members know the newest config. Those that do not still need a majority of the previous one.
    /// A large cluster has that without its absent members.
    pub(crate) fn all_know(&self, latest: &Config) -> bool {
        latest.all_members().all(|member| {
            self.index_of(member.id).is_none_or(|at| {
                self.nodes[at].disk.visible.decided() == latest.version.0
                    || (self.plan.is_large() && self.absences.contains_key(&at))
            })
        })
    }

    /// Returns whether one more member may lose its data permanently.
    pub(crate) fn may_lose(&self, node: usize) -> bool {
        let Some(latest) = self.agreed.latest() else {
            return false;
        };
        // A joining node may be a member through a decision that no node has stored yet.
        let is_member = latest.member(self.nodes[node].member.id).is_some();
        // The other nodes must still have whatever one node has lost with a file.
        let with_lost_files = (0..self.nodes.len())
            .filter(|&at| at != node && self.nodes[at].relics && self.has_its_data(at))
            .count();
        is_member
            && self.all_know(latest)
            && self.region_may_lose(node)
            && self.has_its_data(node)
            && !self.nodes[node].doomed
            && self.lost_members() + with_lost_files < losses_max(latest)
    }

    /// Wipes a node's data directory, if the cluster can tolerate that. It returns as a new node.
    pub(crate) fn lose_data(&mut self, node: usize) {
        if !self.may_lose(node) {
            return;
        }
        self.replace(node);
    }

    /// Wipes a node's data and restarts it as a new node.
    fn replace(&mut self, node: usize) {
        self.count("fault: data lost");
        if self.nodes[node].is_up() {
            self.crash(node);
        }
        self.wipe(node);
        let down = self.rng.tailed(200 * MS);
        self.schedule(down, Ev::Restart { node });
    }

    /// Wipes the nodes that report that they cannot catch up, as operators would once faults have ended.
    pub(crate) fn replace_stranded(&mut self) {
        for node in 0..self.nodes.len() {
            if self.is_stranded(node) {
                self.count("rare: stranded node emptied");
                self.replace(node);
            }
        }
    }

    /// Returns whether a node lacks a config that no node keeps any more, or is no longer a member and cannot learn
    /// that, because all the nodes that it knows are gone.
    fn is_stranded(&self, node: usize) -> bool {
        let this = &self.nodes[node];
        let (Some(newest), Some(latest)) = (self.agreed.latest(), this.latest()) else {
            return false;
        };
        if latest.version >= newest.version || this.serving {
            return false;
        }
        let next = StateKey::Decided(ConfigVersion(latest.version.0 + 1));
        let keeps = |other: &Node| other.disk.visible.states.contains_key(&next);
        let mut others = latest.all_members().filter(|m| m.id != this.member.id);
        let knows_any = others.any(|member| self.index_of(member.id).is_some());
        let can_learn = knows_any || newest.member(this.member.id).is_some();
        !can_learn || !self.nodes.iter().any(keeps)
    }

    /// Takes an image of a disk, or restores one.
    fn take_or_restore_image(&mut self, node: usize) {
        if self.plan.rolls_back_unnoticed() && self.rng.chance(900) {
            return self.take_snapshot(node);
        }
        if self.nodes[node].image.is_none() {
            let this = &mut self.nodes[node];
            this.image = (this.life > 0).then(|| this.disk.image());
            return;
        }
        if !self.nodes[node].is_up() || !self.may_lose(node) {
            return;
        }
        self.crash(node);
        let this = &mut self.nodes[node];
        let Some(image) = this.image.take() else {
            return;
        };
        if image.visible.cluster_bound() == this.disk.visible.cluster_bound() {
            // Nothing in this image shows that it is old. `rollback.rs` covers that case.
            this.image = Some(image);
        } else {
            this.disk = image;
            this.fate = Fate::SetBack;
            let id = this.member.id;
            self.marks.forget(id);
            self.forget_fallback_writes();
            self.count("fault: disk set back");
            self.note(format_args!("the disk of n{node} is an old image now"));
        }
        let down = self.rng.tailed(200 * MS);
        self.schedule(down, Ev::Restart { node });
    }

    /// Makes some of a node's keys unreadable. An operator replaces the node later.
    fn rot(&mut self, node: usize) {
        if !self.may_lose(node) {
            return;
        }
        self.count("fault: disk corrupt");
        let parity = self.rng.below(2);
        self.nodes[node].disk.corrupt_parity = Some(parity);
        self.note(format_args!(
            "n{node} cannot read half of its keys any more"
        ));
        let span = self.rng.tailed(500 * MS);
        self.schedule(span, Ev::EndFault(FaultEnd::Rot(node)));
    }

    pub(crate) fn replace_corrupt(&mut self, node: usize) {
        if self.nodes[node].disk.corrupt_parity.is_none() {
            return;
        }
        let id = self.nodes[node].member.id;
        let latest = self.agreed.latest();
        let needed = latest.is_some_and(|latest| {
            latest.member(id).is_some() && self.lost_members() > losses_max(latest)
        });
        if needed {
            // The ring has shrunk since, and an operator would not discard a disk that the cluster needs.
            self.count("rare: disk repaired");
            self.nodes[node].disk.corrupt_parity = None;
        } else {
            self.replace(node);
        }
    }

    /// Makes a link slow, in one direction.
    fn slow_link(&mut self, node: usize) {
        let other = self.rng.below(self.nodes.len() as u64) as usize;
        if other == node {
            return;
        }
        self.count("fault: slow link");
        let lag = self.rng.between(5 * MS, 500 * MS);
        self.lags.insert((node, other), lag);
        self.note(format_args!("n{node} reaches n{other} {lag} later"));
        let span = self.rng.tailed(500 * MS);
        self.schedule(span, Ev::EndFault(FaultEnd::Lag(node, other)));
    }

    /// Gives one node another value under the same version. The protocol cannot cause this; only a fault can.
    fn twin(&mut self, node: usize) {
        let key = self.rng.below(self.plan.keys);
        let key = self.record_key(key);
        let Some(old) = self.nodes[node].disk.visible.records.get(&key) else {
            return;
        };
        if old.kind() != Kind::Value {
            return;
        }
        let mut value = old.value_bytes().to_vec();
        value.push(9);
        let twin = Record::value(Parts {
            version: old.version(),
            expiry: old.expiry(),
            content_type: old.content_type(),
            value: &value,
        });
        // A twin with a lower digest would lose to the stored record.
        if twin.digest() > old.digest() {
            self.count("fault: equal versions");
            self.mint.twin(twin.version());
            self.nodes[node].disk.replace(&key, &twin);
        }
    }

    /// Restarts a crashed node with an older file in place of a newer one. This happens to at most one node per run, so
    /// that a majority of the others has all data.
    fn lose_file(&mut self, node: usize) {
        let taken = self.nodes.iter().any(|other| other.relics);
        if taken || !self.may_lose(node) || !self.nodes[node].disk.has_collected_values() {
            return;
        }
        self.count("fault: file lost");
        if self.nodes[node].is_up() {
            self.crash(node);
        }
        let this = &mut self.nodes[node];
        this.image = None;
        this.relics = true;
        let reappeared = this.disk.lose_file();
        let id = this.member.id;
        self.marks.forget(id);
        self.note(format_args!(
            "n{node} has lost a file, {reappeared} old values are back"
        ));
        let down = self.rng.tailed(200 * MS);
        self.schedule(down, Ev::Restart { node });
    }

    /// Gives each clock a random drift rate.
    pub(crate) fn set_rates(&mut self) {
        let ppm_max = self.plan.faults.drift_ppm;
        for node in 0..self.nodes.len() {
            let rate = self.rng.between(0, 2 * ppm_max);
            self.nodes[node].rate =
                i64::try_from(rate).unwrap_or(0) - i64::try_from(ppm_max).unwrap_or(0);
        }
    }

    /// Returns the current lead of the fastest clock, in microseconds.
    pub(crate) fn drifted_max(&self) -> u64 {
        let ahead = |at: usize| (self.clock(at).wall.0).saturating_sub(EPOCH + self.now);
        (0..self.nodes.len()).map(ahead).max().unwrap_or(0)
    }

    pub(crate) fn end_fault(&mut self, end_fault: FaultEnd) {
        match end_fault {
            FaultEnd::Cut(a, b) => {
                self.cuts.remove(&(a, b));
                self.cuts.remove(&(b, a));
            }
            FaultEnd::Full(node) => self.free_disk(node),
            FaultEnd::Clock(node) => self.set_clock(node, 0),
            FaultEnd::Lag(a, b) => {
                self.lags.remove(&(a, b));
            }
            FaultEnd::Regions => self.wan.heal(),
            FaultEnd::Rot(node) => self.replace_corrupt(node),
            FaultEnd::Snapshot(node) => self.restore_snapshot(node),
        }
    }
}
