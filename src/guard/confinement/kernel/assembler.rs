//! A small assembler for BPF (RFC 9669), with only the instructions that litefs-py needs.
//!
//! An application may write only to some paths, and a BPF program reports the writes that the kernel has refused. That
//! program reads the kernel's structures, whose offsets differ between kernels, so it is built at run time. The methods
//! of [`Assembler`] append instructions or define labels, and [`Assembler::finish`] resolves the jumps. Arithmetic is
//! on 64 bits.

use std::os::fd::{AsRawFd, BorrowedFd};

// These are the opcodes (RFC 9669, appendix A). The arithmetic ones take a constant as their second operand.
const MOVE: u8 = 0xb7;
const ADD: u8 = 0x07;
const AND: u8 = 0x57;
const SHIFT_LEFT: u8 = 0x67;
const SHIFT_RIGHT: u8 = 0x77;
const LOAD_WIDE_CONSTANT: u8 = 0x18;
const LOAD: u8 = 0x79;
const STORE: u8 = 0x7b;
const JUMP: u8 = 0x05;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;

/// This bit of an opcode says that the second operand is a register (`BPF_X`).
const FROM_REGISTER: u8 = 0x08;

/// In place of the source register of [`LOAD_WIDE_CONSTANT`], this says that the constant is the descriptor of a map.
const PSEUDO_MAP_FD: u8 = 1;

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
pub enum JumpCondition {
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

    /// Appends an operation. `code` is its opcode for a constant operand.
    fn operate(&mut self, code: u8, target: Register, operand: impl Into<Operand>) {
        match operand.into() {
            Operand::Register(source) => {
                self.push(code | FROM_REGISTER, target, source as u8, 0, 0);
            }
            Operand::Number(number) => self.push(code, target, 0, 0, number),
        }
    }

    pub fn set(&mut self, target: Register, operand: impl Into<Operand>) {
        self.operate(MOVE, target, operand);
    }

    pub fn add(&mut self, target: Register, operand: impl Into<Operand>) {
        self.operate(ADD, target, operand);
    }

    pub fn and(&mut self, target: Register, mask: i32) {
        self.operate(AND, target, mask);
    }

    pub fn shift_left(&mut self, target: Register, bits: i32) {
        self.operate(SHIFT_LEFT, target, bits);
    }

    pub fn shift_right(&mut self, target: Register, bits: i32) {
        self.operate(SHIFT_RIGHT, target, bits);
    }

    /// Sets a register to a constant of 64 bits, which takes two instructions.
    pub fn set_wide(&mut self, target: Register, number: u64) {
        self.push(LOAD_WIDE_CONSTANT, target, 0, 0, (number as u32).cast_signed());
        self.push(0, Register::R0, 0, 0, ((number >> 32) as u32).cast_signed());
    }

    /// Sets a register to the address of a map. The kernel replaces the descriptor when it loads the program.
    pub fn set_map(&mut self, target: Register, map: BorrowedFd<'_>) {
        self.push(LOAD_WIDE_CONSTANT, target, PSEUDO_MAP_FD, 0, map.as_raw_fd());
        self.push(0, Register::R0, 0, 0, 0);
    }

    /// Loads 8 bytes from `base + offset`, which has to be memory that the program may access directly.
    pub fn load(&mut self, target: Register, base: Register, offset: i16) {
        self.push(LOAD, target, base as u8, offset, 0);
    }

    /// Stores the 8 bytes of `source` at `base + offset`.
    pub fn store(&mut self, base: Register, offset: i16, source: Register) {
        self.push(STORE, base, source as u8, offset, 0);
    }

    pub fn call(&mut self, helper: Helper) {
        self.push(CALL, Register::R0, 0, 0, helper as i32);
    }

    /// Ends the program, with `R0` as its result.
    pub fn exit(&mut self) {
        self.push(EXIT, Register::R0, 0, 0, 0);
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
        self.push(JUMP, Register::R0, 0, 0, 0);
    }

    pub fn jump_if(
        &mut self,
        left: Register,
        condition: JumpCondition,
        right: impl Into<Operand>,
        to: Label,
    ) {
        self.jumps.push((self.instructions.len(), to));
        self.operate(condition as u8, left, right);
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
