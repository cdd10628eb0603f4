//! Themes of a world: floors, ring changes, power cuts, and fault combinations that rarely arise by chance.

use torc_protocol::time::{MS, SECOND};
use torc_ring::ReadRepair;

use super::{MAJORITIES, Plan};
use crate::rng::Rng;

impl Plan {
    /// Draws the floor settings from a separate random sequence, so that the seed's other draws are unchanged.
    pub(super) fn draw_floors(&mut self) {
        let mut rng = Rng::new(self.seed ^ 0x00f1_0042);
        if !rng.chance(350) {
            return;
        }
        self.antientropy = true;
        self.floor_interval = rng.pick(&[200 * MS, 500 * MS, SECOND, 3 * SECOND]);
        self.floor_margin = rng.pick(&[0, 0, 10 * MS, 100 * MS, SECOND]);
        if self.mix[2] == 0 && rng.chance(800) {
            self.mix[2] = rng.between(1, 4);
        }
        self.ttl |= rng.chance(300);
        if self.fsync && rng.chance(300) {
            // This happens at most once per run, so the weight only determines how soon.
            self.faults.relics = rng.between(5, 20);
        }
    }

    /// Adds ring changes to about half of the worlds with floors. Both take time, and a raise needs all members, so
    /// other faults are reduced. Uses a separate random sequence.
    pub(super) fn draw_floors_and_moves(&mut self, gentle: bool) {
        let mut rng = Rng::new(self.seed ^ 0x00b0_7b07);
        if !rng.chance(550) {
            if rng.chance(250) {
                self.leave_floors_uneven();
            }
            return;
        }
        self.move_ring(&mut rng);
        self.faults.force = u64::from(!gentle && rng.chance(700));
        self.floor_interval = rng.pick(&[100 * MS, 200 * MS, 500 * MS]);
        self.keys = rng.pick(&[2, 5, 20]);
        self.mix = [4, 3, rng.between(2, 4), self.mix[3], self.mix[4]];
        if !gentle {
            self.faults.crashes = rng.pick(&[0, 1, 3]);
        }
        if rng.chance(600) {
            // Message loss would abort most raises.
            (self.faults.loss, self.faults.lies) = (0, 0);
        }
        if self.fsync && !gentle && rng.chance(400) {
            self.faults.relics = rng.between(5, 20);
        }
        if rng.chance(500) {
            self.stop_halfway(&mut rng);
            if self.sloppy && !gentle {
                // Fallback replicas are used only when replicas are down.
                self.faults.crashes = self.faults.crashes.max(1);
            }
        }
    }

    /// Leaves one replica as the only one with its floor for a long time, and often with a write too. A read that asks
    /// it for that value gets no response, and must rely on the others.
    fn leave_floors_uneven(&mut self) {
        (self.n, (self.r, self.w), self.nodes) = (3, MAJORITIES, 3);
        (self.bits, self.floor_interval, self.floor_margin) = (0, 100 * MS, 0);
        (self.mix, self.keys, self.ttl) = ([20, 3, 1, 0, 0], 15, false);
        (self.clients, self.think) = (12, 100 * MS);
        let faults = &mut self.faults;
        faults.calm();
        (faults.raise_loss, faults.again, faults.write_loss) = (800, 800, 600);
    }

    /// In some worlds, makes disks slow or full at the steps of a raise. Uses a separate random sequence.
    pub(super) fn aim_at_marks(&mut self, gentle: bool) {
        let mut rng = Rng::new(self.seed ^ 0x3a9c_51e7);
        if rng.chance(400) {
            self.faults.slow_marks = rng.pick(&[20, 100]);
        }
        if rng.chance(400) && !gentle {
            self.faults.full_at_close = rng.pick(&[50, 200]);
            self.floor_margin = rng.pick(&[0, 0, self.floor_margin]);
        }
    }

    /// Interrupts raises halfway, and changes the ring at that moment. New replicas then know neither floor nor close,
    /// and only some of the remaining ones have the floor.
    fn stop_halfway(&mut self, rng: &mut Rng) {
        (self.n, (self.r, self.w)) = (3, MAJORITIES);
        (self.nodes, self.spares) = (self.nodes.max(3), self.spares.max(2));
        (self.bits, self.floor_margin) = (rng.pick(&[0, 0, 2]), rng.pick(&[0, 0, 10 * MS]));
        (self.mix[0], self.mix[1], self.mix[2]) = (8, 2, 2);
        self.sloppy |= rng.chance(500);
        let faults = &mut self.faults;
        faults.floor_loss = rng.pick(&[50, 150, 300]);
        faults.halfway = rng.pick(&[0, 20, 100, 300]);
        faults.again = rng.pick(&[0, 500, 800]);
        faults.slow_gain = rng.pick(&[0, 300, 900]);
    }

    /// Configures power cuts. Worlds with them have no other data loss, so that all guarantees can be checked. In some
    /// of them, replicas miss writes that only recovery restores. Uses a separate random sequence.
    pub(super) fn draw_power(&mut self) {
        let faults = &mut self.faults;
        if self.fsync || faults.power == 0 {
            faults.power = 0;
            return;
        }
        (faults.wipes, faults.images, faults.rot) = (0, 0, 0);
        (faults.twins, faults.relics, faults.force) = (0, 0, 0);
        let mut rng = Rng::new(self.seed ^ 0x0090_3e12);
        faults.power = rng.pick(&[1, 3, 10]);
        if rng.chance(500) {
            (self.n, (self.r, self.w)) = (3, MAJORITIES);
            self.nodes = self.nodes.max(3);
            (self.own_quorums, self.sloppy) = (false, false);
            // Use enough keys that a lost one is not rewritten immediately.
            (self.hint_bytes_max, self.keys) = (500, rng.pick(&[20, 100, 300]));
            (faults.cuts, faults.every) = (3, 300 * MS);
            self.clients = self.clients.max(4);
            self.think = self.think.max(10 * MS);
            self.mix = [4, 3, self.mix[2], self.mix[3], self.mix[4]];
            if self.floor_interval == 0 {
                (self.repair, self.antientropy) = (ReadRepair::Off, false);
            }
        }
    }

    /// Changes ring versions under many slow writes, whose keys the replicas then fail to read.
    pub(super) fn storm(&mut self) {
        (self.clients, self.think, self.keys) = (12, 0, 5);
        let faults = &mut self.faults;
        (faults.every, faults.configs, faults.lags) = (50 * MS, 10, 3);
        (faults.slow, faults.read_errors, faults.duplicates) = (200, 200, 0);
    }

    /// Tunes some worlds for rare fault combinations. It applies to those without floors or ring changes, which mask
    /// the fewest bugs.
    pub(super) fn focus_faults(&mut self) {
        let mut rng = Rng::new(self.seed ^ 0x0051_a4b7);
        (self.n, (self.r, self.w)) = (3, MAJORITIES);
        let faults = &mut self.faults;
        match rng.below(3) {
            // Replicas miss more writes than the hints can hold, and only hints repair them.
            0 => {
                faults.keep_all_hints();
                self.nodes = self.nodes.max(3);
                (faults.cuts, faults.every, faults.twins) = (3, 300 * MS, 0);
                (self.antientropy, self.hint_bytes_max) = (false, 500);
                (self.hint_age_max, self.keys) = (10_800 * SECOND, 20);
                self.think = self.think.max(5 * MS);
            }
            // Nodes with jumping clocks crash repeatedly, and lose their unsynced writes.
            1 => {
                self.fsync = false;
                (faults.jumps, faults.crashes, faults.cuts) = (2, 3, 3);
                (faults.every, faults.slow, faults.wipes) = (50 * MS, 50, 0);
                // Every crash then loses unsynced data, so no durability is guaranteed.
                faults.power = 0;
                (self.mix, self.keys, self.drift_max) = ([1, 3, 0, 0, 0], 3, 60 * SECOND);
                (self.clients, self.think) = (4, 200 * MS);
            }
            _ => {}
        }
    }

    /// Makes operators change the ring while clients run. A change takes seconds, so the run is stretched.
    pub(super) fn move_ring(&mut self, rng: &mut Rng) {
        self.spares = rng.pick(&[0, 1, 2, 2, 3, 4]);
        self.faults.changes = rng.pick(&[1, 3, 10]);
        self.faults.every = rng.pick(&[300 * MS, SECOND, SECOND, 3 * SECOND]);
        match rng.below(10) {
            // Messages about one change arrive during the next.
            0..=2 => (self.faults.slow, self.faults.lags) = (200, 3),
            // Some nodes miss a decision.
            3 | 4 => self.faults.loss = 200,
            _ => {}
        }
        self.clients = self.clients.max(3);
        let span = rng.pick(&[8, 15, 30]) * SECOND;
        self.think = span * self.clients / self.ops.max(1);
    }

    /// In some worlds with ring changes, makes replicas miss writes that only the change itself transfers. Uses a
    /// separate random sequence.
    pub(super) fn leave_gaps(&mut self) {
        let mut rng = Rng::new(self.seed ^ 0x6a95);
        if !rng.chance(200) {
            return;
        }
        (self.n, (self.r, self.w)) = (3, MAJORITIES);
        (self.nodes, self.spares) = (self.nodes.max(3), self.spares.max(2));
        (self.repair, self.antientropy) = (ReadRepair::Off, false);
        (self.own_quorums, self.sloppy) = (false, false);
        (self.hint_bytes_max, self.keys) = (500, rng.pick(&[20, 100, 300]));
        self.faults.cuts = 3;
        self.mix = [1, 4, 0, 0, 0];
        if rng.chance(500) {
            // New replicas forget that they have begun to accept writes, and report their contents soon afterwards.
            (self.faults.crashes, self.faults.stops) = (1, 3);
        }
    }
}
