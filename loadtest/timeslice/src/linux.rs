//! Time slices through `sched_setattr(2)`.

use std::io;
use std::time::Duration;

pub(crate) fn request(slice: Duration) -> io::Result<()> {
    let mut attributes = get_for_this_thread()?;
    if attributes.sched_policy != libc::SCHED_OTHER as u32 {
        return Ok(());
    }
    attributes.sched_flags |= libc::SCHED_FLAG_RESET_ON_FORK as u64;
    attributes.sched_runtime = u64::try_from(slice.as_nanos()).unwrap_or(u64::MAX);
    set_for_this_thread(attributes)
}

pub(crate) fn requested() -> io::Result<Option<Duration>> {
    let runtime = get_for_this_thread()?.sched_runtime;
    Ok((runtime > 0).then(|| Duration::from_nanos(runtime)))
}

const SIZE: u32 = size_of::<libc::sched_attr>() as u32;

fn get_for_this_thread() -> io::Result<libc::sched_attr> {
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
    check_result(result).map(|()| attributes)
}

fn set_for_this_thread(mut attributes: libc::sched_attr) -> io::Result<()> {
    attributes.size = SIZE;
    // SAFETY: the kernel reads `size` bytes from the pointer, which is the size of the value, and may write to that
    // field. This function owns the value. 0 stands for the calling thread.
    #[allow(unsafe_code)]
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw mut attributes, 0) };
    check_result(result)
}

fn check_result(result: libc::c_long) -> io::Result<()> {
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
    fn slice_applies_to_the_thread_but_not_its_children() {
        let usual = requested().expect("sched_getattr succeeds");
        request(SHORTEST).expect("allowed");
        let now = requested().expect("sched_getattr succeeds");
        let child_slice = std::thread::spawn(|| requested().expect("sched_getattr succeeds"));
        let child_slice = child_slice.join().expect("no panic");
        // Kernels before 6.12 report no slice, and change nothing.
        if usual.is_some() {
            assert_eq!(now, Some(SHORTEST));
            assert_eq!(child_slice, usual);
        }
    }

    #[test]
    fn priority_is_unchanged() {
        let nice = || {
            get_for_this_thread()
                .expect("sched_getattr succeeds")
                .sched_nice
        };
        let before = nice();
        request(SHORTEST).expect("allowed");
        assert_eq!(nice(), before);
    }
}
