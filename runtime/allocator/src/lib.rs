//! The global allocator of every program that links this crate.
//!
//! mimalloc is faster than glibc's allocator, but uses 4 MiB from its first allocation on. That
//! suits a coordinator, but not a short CLI command or a thousand shims. Since all three are the
//! same executable, a process starts with the system allocator and may call [`use_mimalloc`].
//!
//! **Invariant:** a block is resized and freed by the allocator that returned it.
#![allow(unsafe_code)]

use libmimalloc_sys as mi;
use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, Ordering};

#[global_allocator]
static ALLOCATOR: SwitchableAllocator = SwitchableAllocator;

/// Set once, and never reset. Relaxed ordering is enough: a thread that receives a mimalloc block
/// from another thread is synchronized with that thread, and so also observes `true`.
static USES_MIMALLOC: AtomicBool = AtomicBool::new(false);

/// Serves all further allocations of this process from mimalloc.
pub fn use_mimalloc() {
    USES_MIMALLOC.store(true, Ordering::Relaxed);
}

/// Like [`use_mimalloc`], for a process that runs for months. It asks for no huge pages, each of
/// which would stay in memory as long as one of its blocks is in use.
pub fn use_mimalloc_with_small_pages() {
    // SAFETY: the call only stores the value of an option that mimalloc defines.
    unsafe { mi::mi_option_set_enabled(mi::mi_option_allow_thp, false) };
    use_mimalloc();
}

/// Returns mimalloc's unused pages to the kernel. mimalloc does that only during later allocations,
/// so an idle process would keep the memory of its last peak.
pub fn release_free_memory() {
    // SAFETY: any thread may call this at any time, and it affects only pages without blocks.
    unsafe { mi::mi_arenas_purge() };
}

fn is_from_mimalloc(block: *const u8) -> bool {
    // SAFETY: the call only finds the address in mimalloc's page map, and does not dereference it.
    USES_MIMALLOC.load(Ordering::Relaxed) && unsafe { mi::mi_any_heap_contains(block.cast()) }
}

/// Uses the system allocator until [`use_mimalloc`] is called, and mimalloc afterwards.
struct SwitchableAllocator;

// SAFETY: both allocators meet the trait's contract, and each gets only its own blocks back.
unsafe impl GlobalAlloc for SwitchableAllocator {
    // SAFETY: the caller guarantees a valid layout.
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: both allocators accept any such layout.
        unsafe {
            if USES_MIMALLOC.load(Ordering::Relaxed) {
                mi::mi_malloc_aligned(layout.size(), layout.align()).cast()
            } else {
                System.alloc(layout)
            }
        }
    }

    // SAFETY: the caller guarantees a valid layout.
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: both allocators accept any such layout.
        unsafe {
            if USES_MIMALLOC.load(Ordering::Relaxed) {
                mi::mi_zalloc_aligned(layout.size(), layout.align()).cast()
            } else {
                System.alloc_zeroed(layout)
            }
        }
    }

    // SAFETY: the caller guarantees a live block of this layout.
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the block is passed to the allocator that returned it.
        unsafe {
            if is_from_mimalloc(block) {
                mi::mi_realloc_aligned(block.cast(), new_size, layout.align()).cast()
            } else {
                System.realloc(block, layout, new_size)
            }
        }
    }

    // SAFETY: the caller guarantees a live block of this layout.
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the block is passed to the allocator that returned it.
        unsafe {
            if is_from_mimalloc(block) {
                mi::mi_free(block.cast());
            } else {
                System.dealloc(block, layout);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, Debug, PartialEq)]
    #[repr(align(4096))]
    struct Page(u8);

    #[test]
    fn blocks_are_resized_and_freed_by_their_own_allocator() {
        // The sizes reach 1 GiB, so that the largest blocks get a memory mapping of their own. They
        // use little memory, since zeroed pages are not touched.
        let allocate_blocks_and_page = || {
            let blocks: Vec<_> = (0..=30).map(|power| vec![0u8; 1 << power]).collect();
            (blocks, vec![Page(7)])
        };
        let system_allocations = allocate_blocks_and_page();
        use_mimalloc();
        let mimalloc_allocations = allocate_blocks_and_page();
        let cases = [(system_allocations, false), (mimalloc_allocations, true)];
        for ((blocks, mut pages), expects_mimalloc) in cases {
            for block in blocks {
                assert_eq!(is_from_mimalloc(block.as_ptr()), expects_mimalloc, "{}", block.len());
                assert_eq!(block.last(), Some(&0));
            }
            pages.resize(1_000, Page(8));
            assert_eq!(pages[..2], [Page(7), Page(8)]);
            assert!(pages.as_ptr().is_aligned());
            assert_eq!(is_from_mimalloc(pages.as_ptr().cast()), expects_mimalloc);
            std::thread::spawn(move || drop(pages)).join().unwrap();
        }
    }
}
