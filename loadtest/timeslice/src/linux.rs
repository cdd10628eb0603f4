//! Time slices through `sched_setattr(2)`.

use std::io;
use std::time::Duration;

pub(crate) fn request(slice: Duration) -> io::Result<()> {
    let mut attributes = of_this_thread()?;
    if attributes.sched_policy != libc::SCHED_OTHER as u32 {
        return Ok(());
    }
    attributes.sched_flags |= libc::SCHED_FLAG_RESET_ON_FORK as u64;
    attributes.sched_runtime = u64::try_from(slice.as_nanos()).unwrap_or(u64::MAX);
    set_for_this_thread(attributes)
}

pub(crate) fn requested() -> io::Result<Option<Duration>> {
    let runtime = of_this_thread()?.sched_runtime;
    Ok((runtime > 0).then(|| Duration::from_nanos(runtime)))
}

const SIZE: u32 = size_of::<libc::sched_attr>() as u32;

fn of_this_thread() -> io::Result<libc::sched_attr> {
    let mut attributes = libc::sched_attr {
        size: SIZE,
        sched_policy: 0,
        sched_flags: 0,
        sched_nice: 0,
        sched_priority: 0,
        sched_runtime: 0,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the kernel writes at most `SIZE` bytes to the pointer, which is that much memory of plain integers,
    // borrowed for the call. 0 stands for the calling thread.
    #[allow(unsafe_code)]
    let result = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, SIZE, 0) };
    outcome(result).map(|()| attributes)
}

fn set_for_this_thread(mut attributes: libc::sched_attr) -> io::Result<()> {
    attributes.size = SIZE;
    // SAFETY: the kernel reads `size` bytes from the pointer, which is what the value has, and may write to that
    // field; the value is this function's own. 0 stands for the calling thread.
    #[allow(unsafe_code)]
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw mut attributes, 0) };
    outcome(result)
}

fn outcome(result: libc::c_long) -> io::Result<()> {
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SHORTEST;

    #[test]
    fn a_thread_gets_what_it_asked_for_and_its_children_do_not() {
        let usual = requested().expect("the kernel tells");
        request(SHORTEST).expect("allowed");
        let now = requested().expect("the kernel tells");
        let of_child = std::thread::spawn(|| requested().expect("the kernel tells"));
        let of_child = of_child.join().expect("it ran");
        // Kernels before 6.12 tell nothing, and change nothing.
        if usual.is_some() {
            assert_eq!(now, Some(SHORTEST));
            assert_eq!(of_child, usual);
        }
    }

    #[test]
    fn the_priority_stays() {
        let nice = || of_this_thread().expect("the kernel tells").sched_nice;
        let before = nice();
        request(SHORTEST).expect("allowed");
        assert_eq!(nice(), before);
    }
}
