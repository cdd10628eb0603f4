//! The node's ordering time and physical time, and the clock faults that its shards report.

use torc_protocol::shard_io::ClockFault;
use torc_protocol::version::Version;

use super::RuntimeHandle;

impl RuntimeHandle {
    /// Returns the ordering time, which versions and floors use, in microseconds since 1970.
    pub(crate) fn ordering_time(&self) -> u64 {
        let offset = self
            .view()
            .map_or(0, |view| view.config.extensions.clock.offset());
        self.now().shifted(offset).wall.0
    }

    /// Returns the physical time at which a version was minted. For versions written while the clocks were ahead, the
    /// result is capped at the current time.
    pub(crate) fn physical_time_of(&self, config: &torc_ring::Config, version: Version) -> u64 {
        let (clock, ordering) = (&config.extensions.clock, version.hlc.micros());
        if clock.offset() == 0 {
            return ordering;
        }
        clock.physical_time(ordering).min(self.now().wall.0)
    }

    pub(super) fn set_clock_fault(&self, shard: usize, fault: Option<ClockFault>) {
        self.update_state(|state| {
            state.clock_faults.remove(&shard);
            state.clock_faults.extend(fault.map(|fault| (shard, fault)));
            state.clock_trusted = state
                .clock_faults
                .values()
                .all(|&fault| fault == ClockFault::BoundNotStored);
        });
    }
}
