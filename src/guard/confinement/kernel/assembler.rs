//! A small assembler for BPF (RFC 9669), with only the instructions that the guard needs.
//!
//! The guard reports which writes of a confined application have failed, with a BPF program that reads the kernel's
//! structures. Their offsets differ between kernels, so the program is built at run time. Each method of [`Assembler`]
//! appends one instruction, and [`Assembler::finish`] resolves the jumps. Arithmetic is on 64 bits.

use std::os::fd::{AsRawFd, BorrowedFd};

/// One encoded instruction: `struct bpf_insn` of `linux/bpf.h`, on a little-endian processor.
#[derive(Debug, Clone, Copy)]
#[repr(C)]
pub struct Instruction {
    code: u8,
    /// The target register in the lower four bits, and the source in the upper ones.
    registers: u8,
    offset: i16,
    immediate: i32,
}

/// A register of BPF. A call takes its arguments in `R1` to `R5` and destroys them. Its result is in `R0`.
#[derive(Debug, Clone, Copy)]
pub enum Register {
    R0 = 0,
    R1 = 1,
    R2 = 2,
    R3 = 3,
    R6 = 6,
    R7 = 7,
    R8 = 8,
    R9 = 9,
    /// The read-only frame pointer, which points to the end of the stack.
    Frame = 10,
}

/// The second operand of an instruction.
#[derive(Debug, Clone, Copy)]
pub enum Operand {
    Register(Register),
    Number(i32),
}

impl From<Register> for Operand {
    fn from(register: Register) -> Self {
        Self::Register(register)
    }
}

impl From<i32> for Operand {
    fn from(number: i32) -> Self {
        Self::Number(number)
    }
}

/// The condition of a jump, with its opcode. Those that end in 32 look only at the lower half of a register.
#[derive(Debug, Clone, Copy)]
pub enum Test {
    Equal = 0x15,
    Equal32 = 0x16,
    Greater = 0x25,
    HasAnyBit = 0x45,
    Unequal = 0x55,
    Unequal32 = 0x56,
    SignedAtMost = 0xd5,
}

/// The helper functions of the kernel that a program can call, with their numbers (`bpf-helpers(7)`).
#[derive(Debug, Clone, Copy)]
pub enum Helper {
    GetCurrentPidTgid = 14,
    GetCurrentUidGid = 15,
    GetCurrentTask = 35,
    ProbeReadUser = 112,
    ProbeReadKernel = 113,
    ProbeReadUserStr = 114,
    ProbeReadKernelStr = 115,
    RingbufReserve = 131,
    RingbufSubmit = 132,
    RingbufDiscard = 133,
}

/// The target of jumps. [`Assembler::label`] makes one, and [`Assembler::place`] gives it its position.
#[derive(Debug, Clone, Copy)]
pub struct Label(usize);

/// A program that is being built.
#[derive(Default)]
pub struct Assembler {
    instructions: Vec<Instruction>,
    /// The position of each label.
    labels: Vec<usize>,
    /// The position of each jump, with its target.
    jumps: Vec<(usize, Label)>,
}

impl Assembler {
    fn push(&mut self, code: u8, target: Register, source: u8, offset: i16, immediate: i32) {
        let registers = source << 4 | target as u8;
        self.instructions.push(Instruction { code, registers, offset, immediate });
    }

    /// Appends an operation with the opcode for a constant operand. The bit 0x08 turns that into the one for a register.
    fn operate(&mut self, code: u8, target: Register, operand: impl Into<Operand>) {
        match operand.into() {
            Operand::Register(source) => self.push(code | 0x08, target, source as u8, 0, 0),
            Operand::Number(number) => self.push(code, target, 0, 0, number),
        }
    }

    pub fn set(&mut self, target: Register, operand: impl Into<Operand>) {
        self.operate(0xb7, target, operand);
    }

    pub fn add(&mut self, target: Register, operand: impl Into<Operand>) {
        self.operate(0x07, target, operand);
    }

    pub fn and(&mut self, target: Register, mask: i32) {
        self.operate(0x57, target, mask);
    }

    pub fn shift_left(&mut self, target: Register, bits: i32) {
        self.operate(0x67, target, bits);
    }

    pub fn shift_right(&mut self, target: Register, bits: i32) {
        self.operate(0x77, target, bits);
    }

    /// Sets a register to a constant of 64 bits, which takes two instructions.
    pub fn set_wide(&mut self, target: Register, number: u64) {
        self.push(0x18, target, 0, 0, (number as u32).cast_signed());
        self.push(0, Register::R0, 0, 0, ((number >> 32) as u32).cast_signed());
    }

    /// Sets a register to the address of a map. The kernel replaces the descriptor when it loads the program.
    pub fn set_map(&mut self, target: Register, map: BorrowedFd<'_>) {
        self.push(0x18, target, 1, 0, map.as_raw_fd());
        self.push(0, Register::R0, 0, 0, 0);
    }

    /// Loads 8 bytes from `base + offset`, which has to be memory that the program may access directly.
    pub fn load(&mut self, target: Register, base: Register, offset: i16) {
        self.push(0x79, target, base as u8, offset, 0);
    }

    /// Stores the 8 bytes of `source` at `base + offset`.
    pub fn store(&mut self, base: Register, offset: i16, source: Register) {
        self.push(0x7b, base, source as u8, offset, 0);
    }

    pub fn call(&mut self, helper: Helper) {
        self.push(0x85, Register::R0, 0, 0, helper as i32);
    }

    /// Ends the program, with `R0` as its result.
    pub fn exit(&mut self) {
        self.push(0x95, Register::R0, 0, 0, 0);
    }

    /// Makes a label that has no position yet.
    pub fn label(&mut self) -> Label {
        self.labels.push(0);
        Label(self.labels.len() - 1)
    }

    /// Makes a label stand for the next instruction.
    pub fn place(&mut self, label: Label) {
        self.labels[label.0] = self.instructions.len();
    }

    pub fn jump(&mut self, to: Label) {
        self.jumps.push((self.instructions.len(), to));
        self.push(0x05, Register::R0, 0, 0, 0);
    }

    pub fn jump_if(&mut self, left: Register, test: Test, right: impl Into<Operand>, to: Label) {
        self.jumps.push((self.instructions.len(), to));
        self.operate(test as u8, left, right);
    }

    /// Fills in the distances of the jumps, and returns the program. All jumps have to go forwards.
    pub fn finish(mut self) -> Vec<Instruction> {
        for (position, label) in self.jumps {
            let distance = self.labels[label.0] - position - 1;
            self.instructions[position].offset = (distance as u16).cast_signed();
        }
        self.instructions
    }
}
