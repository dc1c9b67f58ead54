//! Switches between the simulated threads without the kernel.
//!
//! A seed has tens of thousands of switches, and a pair of futex calls for each would take much of its time. So one
//! kernel thread runs them all. Each simulated thread borrows the stack and the thread-local storage of a real thread,
//! which sleeps for ever.
#![allow(unsafe_code)]

use std::arch::{asm, naked_asm};
use std::sync::atomic::{AtomicU32, Ordering};

use super::symbols::raw;

/// The part of a real thread's stack that it keeps for its sleep.
const LENDER_STACK_BYTES: usize = 16 << 10;
/// From the kernel's `asm/hwcap2.h` and `asm/prctl.h`.
const HWCAP2_FSGSBASE: u64 = 2;
const ARCH_SET_FS: usize = 0x1002;

/// What a thread needs to go on.
#[derive(Default, Clone, Copy)]
pub struct Context {
    stack_pointer: usize,
    /// The base of the segment FS, which locates the thread-local storage.
    thread_pointer: usize,
}

/// Carries a context from the real thread that lends it to the thread that has created that one.
pub struct Loan {
    entry: extern "C" fn() -> !,
    context: std::sync::OnceLock<Context>,
    is_ready: AtomicU32,
}

impl Loan {
    /// The context will begin with `entry`.
    pub fn new(entry: extern "C" fn() -> !) -> &'static Self {
        Box::leak(Box::new(Self { entry, context: <_>::default(), is_ready: AtomicU32::new(0) }))
    }

    /// Lends the stack and the thread-local storage of the calling thread.
    pub fn lend(&self) -> ! {
        // What `swap_stacks` pops: six registers and the address at which it goes on. That function has no caller.
        let frame = [0, 0, 0, 0, 0, 0, self.entry as usize, 0];
        let stack_pointer = (frame.as_ptr() as usize - LENDER_STACK_BYTES) & !15;
        // SAFETY: an unused part of this thread's stack, which no signal handler touches.
        unsafe { (stack_pointer as *mut [usize; 8]).write(frame) };
        self.context.get_or_init(|| Context { stack_pointer, ..Context::current() });
        self.is_ready.store(1, Ordering::Release);
        futex(&self.is_ready, libc::FUTEX_WAKE, 1);
        loop {
            futex(&AtomicU32::new(0), libc::FUTEX_WAIT, 0);
        }
    }

    /// Waits in real time for the lender.
    pub fn take(&self) -> Context {
        while self.is_ready.load(Ordering::Acquire) == 0 {
            futex(&self.is_ready, libc::FUTEX_WAIT, 0);
        }
        *self.context.get().unwrap()
    }
}

fn futex(word: &AtomicU32, operation: i32, value: usize) {
    let operation = (operation | libc::FUTEX_PRIVATE_FLAG) as usize;
    // SAFETY: the word outlives the call.
    unsafe { raw(libc::SYS_futex, [word.as_ptr() as usize, operation, value, 0, 0, 0]) };
}

impl Context {
    /// The context of the running thread. [`switch`] adds its stack pointer.
    pub fn current() -> Self {
        let thread_pointer;
        // SAFETY: the first word at the thread pointer is that pointer ("ELF Handling For Thread-Local Storage", 3.4.6).
        unsafe { asm!("mov {}, fs:0", out(reg) thread_pointer, options(nostack, readonly)) };
        Self { stack_pointer: 0, thread_pointer }
    }
}

/// Goes on with `to`, and returns when another thread switches back to `from`.
///
/// # Safety
///
/// `from` is the context of the running thread, and `to` that of a thread that does not run.
pub unsafe fn switch(from: *mut Context, to: Context) {
    // SAFETY: nothing uses thread-local storage until the stack belongs to the same thread again.
    unsafe {
        if libc::getauxval(libc::AT_HWCAP2) & HWCAP2_FSGSBASE == 0 {
            raw(libc::SYS_arch_prctl, [ARCH_SET_FS, to.thread_pointer, 0, 0, 0, 0]);
        } else {
            asm!("wrfsbase {}", in(reg) to.thread_pointer, options(nostack));
        }
        swap_stacks(&raw mut (*from).stack_pointer, to.stack_pointer);
    }
}

/// Saves and restores the registers that a function must preserve (System V ABI for x86-64, 3.2.1).
#[unsafe(naked)]
unsafe extern "C" fn swap_stacks(from: *mut usize, to: usize) {
    naked_asm!(
        "push rbp; push rbx; push r12; push r13; push r14; push r15",
        "mov [rdi], rsp; mov rsp, rsi",
        "pop r15; pop r14; pop r13; pop r12; pop rbx; pop rbp",
        "ret",
    );
}
