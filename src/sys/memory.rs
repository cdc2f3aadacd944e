//! Memory that this process has freed, for the rest of the machine.
//!
//! glibc keeps what was freed between things that are still used, in a pool for each of many threads: after a busy hour most of what a process
//! holds may be empty. The calls are our own, and so unsafe. Must never hold anything else that is unsafe.
#![allow(unsafe_code)]

#[cfg(target_env = "gnu")]
unsafe extern "C" {
    fn malloc_trim(pad: usize) -> i32;
    fn mallopt(parameter: i32, value: i32) -> i32;
}

/// `M_TRIM_THRESHOLD` and `M_MMAP_THRESHOLD` of glibc's `malloc.h`.
#[cfg(target_env = "gnu")]
const THRESHOLDS: [i32; 2] = [-1, -3];
/// What is larger has pages of its own, and as much may lie free at the end of a pool. By itself glibc raises both to 32 and 64 MB for each pool,
/// after whatever was large once.
#[cfg(target_env = "gnu")]
const LARGE_BYTES: i32 = 256 * 1024;

/// Has the process give back what it frees, for one that runs for months. To be called before there are threads.
pub fn keep_little() {
    #[cfg(target_env = "gnu")]
    for threshold in THRESHOLDS {
        // SAFETY: it takes two numbers, and no other thread looks at what it sets (mallopt(3): MT-Unsafe init).
        unsafe {
            mallopt(threshold, LARGE_BYTES);
        }
    }
}

/// Gives back what is free. Takes milliseconds, in which other threads may wait for memory: for when much was freed at once.
pub fn give_back() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes a number, and locks what it looks at itself (malloc_trim(3): MT-Safe).
    unsafe {
        malloc_trim(0);
    }
}
