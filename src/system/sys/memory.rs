//! Returns freed memory to the operating system.
//!
//! glibc keeps the free space between live allocations, in many per-thread arenas, so after a busy hour most of a
//! process's memory may be unused. The `phalanx` binary allocates with mimalloc, so this matters only for other
//! programs that run a member. This module calls libc directly, and must contain no other unsafe code.
#![allow(unsafe_code)]

#[cfg(target_env = "gnu")]
unsafe extern "C" {
    fn malloc_trim(pad: usize) -> i32;
    fn mallopt(parameter: i32, value: i32) -> i32;
}

/// `M_TRIM_THRESHOLD` and `M_MMAP_THRESHOLD` of glibc's `malloc.h`.
#[cfg(target_env = "gnu")]
const THRESHOLDS: [i32; 2] = [-1, -3];
/// Larger allocations get their own mapping, and this much may stay free at the end of an arena. By default, one large
/// allocation makes glibc raise the two thresholds to as much as 32 and 64 MB for each arena.
#[cfg(target_env = "gnu")]
const LARGE_BYTES: i32 = 256 * 1024;

/// Configures the allocator of a long-running process to release freed memory. Call this before starting any thread.
pub fn keep_little() {
    #[cfg(target_env = "gnu")]
    for threshold in THRESHOLDS {
        // SAFETY: the call takes two integers, and no other thread reads the setting (mallopt(3): MT-Unsafe init).
        unsafe {
            mallopt(threshold, LARGE_BYTES);
        }
    }
}

/// Releases free memory now, for use after much was freed at once. Takes milliseconds, and may block allocations in
/// other threads.
pub fn give_back() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes one integer and does its own locking (malloc_trim(3): MT-Safe).
    unsafe {
        malloc_trim(0);
    }
}
