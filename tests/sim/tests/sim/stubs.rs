//! Values that expire while floors are blocked, on top of the faults that each seed draws.

mod aside {
    use torc_sim::Plan;
    use torc_sim::plan::{CLOCK_SEEDS, LINEARIZABLE_SEEDS, SIBLINGS_SEEDS};

    const FREED: &str = "rare: expired value freed without a replica";
    const STUB: &str = "rare: expired value became a stub";

    fn check(first: u64, states: &[&str]) {
        let plan = |seed| {
            let mut plan = Plan::draw(seed, 200);
            (plan.ttl, plan.antientropy) = (true, true);
            plan.floor_interval = plan.floor_interval.max(200_000);
            plan
        };
        crate::check_seeds(crate::seeds(first, 40, 300), plan, states);
    }

    #[test]
    fn expired_values_become_stubs_whatever_the_clocks_do() {
        check(
            CLOCK_SEEDS.start,
            &[FREED, STUB, "rare: early stub replaced"],
        );
    }

    #[test]
    fn expired_siblings_become_stubs() {
        check(SIBLINGS_SEEDS.start, &[FREED, STUB]);
    }

    #[test]
    fn expired_registers_are_deleted_without_a_read() {
        check(LINEARIZABLE_SEEDS.start, &[FREED]);
    }
}
