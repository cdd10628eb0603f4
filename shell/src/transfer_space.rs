//! The disk space that ring changes may use. A transfer stops short of the reserve, so that clients can still write.

/// A node's disk usage, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disk {
    /// The size of its store.
    pub(crate) used: u64,
    /// Free space beyond the reserve.
    pub(crate) spare: u64,
    pub(crate) reserve: u64,
}

impl Disk {
    /// Returns the bytes that gained partitions may still take.
    ///
    /// Clients keep a tenth of the space that torc can use. On a small disk they keep up to a quarter, because a flush
    /// needs about as much as the reserve. What other programs use does not count, so a small store on a nearly full
    /// shared disk is not held up.
    pub(crate) fn room(self) -> u64 {
        let usable = self.used.saturating_add(self.spare);
        let kept = (usable / 10).max(self.reserve.min(usable / 4));
        self.spare.saturating_sub(kept)
    }

    /// Returns the bytes that transfers may store until the next measurement. A record is in the WAL and in an SST
    /// file for a while, so this is half of the room.
    pub(crate) fn allowance(self) -> u64 {
        self.room() / 2
    }
}

#[cfg(test)]
mod tests {
    use super::Disk;

    #[test]
    fn clients_keep_a_part_of_the_usable_space() {
        let room = |used, spare, reserve| {
            Disk {
                used,
                spare,
                reserve,
            }
            .room()
        };
        assert_eq!(room(770, 230, 4), 130);
        assert_eq!(room(950, 50, 4), 0);
        assert_eq!(room(100, 100, 64), 50, "a small disk");
        assert_eq!(room(0, 40, 64), 30, "an empty store always has room");
        assert_eq!(room(0, 0, 64), 0);
    }
}
