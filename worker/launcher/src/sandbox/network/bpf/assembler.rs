//! A minimal assembler for the BPF instructions that the `sk_lookup` program needs.
//!
//! RFC 9669 defines the instruction set, and the constants have the names of `linux/bpf.h`. An operation whose
//! name ends in `32` reads the low 32 bits of its registers and clears the high bits of the destination.

use std::os::fd::{AsRawFd, BorrowedFd};

// An opcode is an instruction class, combined with a mode and a size, or with an operation and a source.
const BPF_LD: u8 = 0x00;
const BPF_LDX: u8 = 0x01;
const BPF_STX: u8 = 0x03;
const BPF_ALU: u8 = 0x04;
const BPF_JMP: u8 = 0x05;
const BPF_JMP32: u8 = 0x06;
const BPF_ALU64: u8 = 0x07;

// Modes of loads and stores.
const BPF_IMM: u8 = 0x00;
const BPF_MEM: u8 = 0x60;
const BPF_ATOMIC: u8 = 0xc0;

// Sizes of loads and stores: 4, 1 and 8 bytes.
const BPF_W: u8 = 0x00;
const BPF_B: u8 = 0x10;
const BPF_DW: u8 = 0x18;

// Sources of an operand: the immediate value or a register.
const BPF_K: u8 = 0x00;
const BPF_X: u8 = 0x08;

// Arithmetic operations.
const BPF_ADD: u8 = 0x00;
const BPF_MUL: u8 = 0x20;
const BPF_OR: u8 = 0x40;
const BPF_AND: u8 = 0x50;
const BPF_LSH: u8 = 0x60;
const BPF_RSH: u8 = 0x70;
const BPF_XOR: u8 = 0xa0;
const BPF_MOV: u8 = 0xb0;

// Jump operations.
const BPF_JA: u8 = 0x00;
const BPF_JEQ: u8 = 0x10;
const BPF_JNE: u8 = 0x50;
const BPF_CALL: u8 = 0x80;
const BPF_EXIT: u8 = 0x90;

// In the source register field of a 64-bit load, these make the kernel replace a map's descriptor with the
// address of the map or of its value.
const BPF_PSEUDO_MAP_FD: u8 = 1;
const BPF_PSEUDO_MAP_VALUE: u8 = 2;

/// A BPF register. R0 holds return values and R1 to R5 hold arguments. A call preserves only R6 and above.
#[derive(Clone, Copy)]
pub(super) enum BpfRegister {
    R0 = 0,
    R1 = 1,
    R2 = 2,
    R3 = 3,
    R4 = 4,
    R6 = 6,
    R7 = 7,
    R8 = 8,
    /// R10, which is read-only and points to the end of the stack.
    FramePointer = 10,
}

/// The second operand of an arithmetic operation or a comparison.
#[derive(Clone, Copy)]
pub(super) enum BpfOperand {
    Reg(BpfRegister),
    /// An immediate value. 64-bit operations sign-extend it.
    Imm(u32),
}

/// A kernel function that a program can call (`enum bpf_func_id`, see bpf-helpers(7)).
#[derive(Clone, Copy)]
pub(super) enum BpfHelper {
    MapLookupElem = 1,
    SkRelease = 86,
    SkAssign = 124,
}

/// The kernel's `struct bpf_insn`.
struct BpfInstruction {
    opcode: u8,
    destination: u8,
    source: u8,
    offset: i16,
    immediate: u32,
}

impl BpfInstruction {
    fn encode(&self) -> u64 {
        let registers = self.destination | self.source << 4;
        let [offset_0, offset_1] = self.offset.to_ne_bytes();
        let [a, b, c, d] = self.immediate.to_ne_bytes();
        u64::from_ne_bytes([self.opcode, registers, offset_0, offset_1, a, b, c, d])
    }
}

/// A BPF program under construction. Its jump targets are labels of type `L`, and all jumps go forward.
pub(super) struct BpfAssembler<L> {
    code: Vec<BpfInstruction>,
    /// The jumps whose label has not been placed yet, by index in `code`.
    unresolved_jumps: Vec<(usize, L)>,
}

impl<L: PartialEq> BpfAssembler<L> {
    pub(super) fn new() -> Self {
        Self {
            code: Vec::new(),
            unresolved_jumps: Vec::new(),
        }
    }

    /// Returns the BPF program as 64-bit instructions for the kernel.
    pub(super) fn finish(self) -> Vec<u64> {
        assert!(self.unresolved_jumps.is_empty(), "every label follows its jumps");
        self.code.iter().map(BpfInstruction::encode).collect()
    }

    /// Makes the next instruction the target of the earlier jumps to `label`.
    pub(super) fn label(&mut self, label: L) {
        let target = self.code.len();
        for (jump, _) in self
            .unresolved_jumps
            .extract_if(.., |(_, wanted)| *wanted == label)
        {
            self.code[jump].offset = i16::try_from(target - jump - 1).expect("the program is short");
        }
    }

    /// Emits `destination = operand`.
    pub(super) fn mov64(&mut self, destination: BpfRegister, operand: BpfOperand) {
        self.emit_with_operand(BPF_ALU64 | BPF_MOV, destination, operand);
    }

    /// Emits `destination += operand`.
    pub(super) fn add64(&mut self, destination: BpfRegister, operand: BpfOperand) {
        self.emit_with_operand(BPF_ALU64 | BPF_ADD, destination, operand);
    }

    /// Emits `destination = operand`.
    pub(super) fn mov32(&mut self, destination: BpfRegister, operand: BpfOperand) {
        self.emit_with_operand(BPF_ALU | BPF_MOV, destination, operand);
    }

    /// Emits `destination *= operand`.
    pub(super) fn mul32(&mut self, destination: BpfRegister, operand: BpfOperand) {
        self.emit_with_operand(BPF_ALU | BPF_MUL, destination, operand);
    }

    /// Emits `destination |= operand`.
    pub(super) fn or32(&mut self, destination: BpfRegister, operand: BpfOperand) {
        self.emit_with_operand(BPF_ALU | BPF_OR, destination, operand);
    }

    /// Emits `destination &= operand`.
    pub(super) fn and32(&mut self, destination: BpfRegister, operand: BpfOperand) {
        self.emit_with_operand(BPF_ALU | BPF_AND, destination, operand);
    }

    /// Emits `destination ^= operand`.
    pub(super) fn xor32(&mut self, destination: BpfRegister, operand: BpfOperand) {
        self.emit_with_operand(BPF_ALU | BPF_XOR, destination, operand);
    }

    /// Emits `destination <<= operand`.
    pub(super) fn shift_left32(&mut self, destination: BpfRegister, operand: BpfOperand) {
        self.emit_with_operand(BPF_ALU | BPF_LSH, destination, operand);
    }

    /// Emits `destination >>= operand`.
    pub(super) fn shift_right32(&mut self, destination: BpfRegister, operand: BpfOperand) {
        self.emit_with_operand(BPF_ALU | BPF_RSH, destination, operand);
    }

    /// Emits `destination = *(u8 *)(base + offset)`.
    pub(super) fn load_u8(&mut self, destination: BpfRegister, base: BpfRegister, offset: i16) {
        self.emit(
            BPF_LDX | BPF_MEM | BPF_B,
            destination as u8,
            base as u8,
            offset,
            0,
        );
    }

    /// Emits `destination = *(u32 *)(base + offset)`.
    pub(super) fn load_u32(&mut self, destination: BpfRegister, base: BpfRegister, offset: i16) {
        self.emit(
            BPF_LDX | BPF_MEM | BPF_W,
            destination as u8,
            base as u8,
            offset,
            0,
        );
    }

    /// Emits `*(u32 *)(base + offset) = source`.
    pub(super) fn store_u32(&mut self, base: BpfRegister, offset: i16, source: BpfRegister) {
        self.emit(BPF_STX | BPF_MEM | BPF_W, base as u8, source as u8, offset, 0);
    }

    /// Emits `*(u64 *)(base + offset) = source`.
    pub(super) fn store_u64(&mut self, base: BpfRegister, offset: i16, source: BpfRegister) {
        self.emit(BPF_STX | BPF_MEM | BPF_DW, base as u8, source as u8, offset, 0);
    }

    /// Emits `if register == operand goto target`.
    pub(super) fn jump_if_eq32(&mut self, register: BpfRegister, operand: BpfOperand, target: L) {
        self.unresolved_jumps.push((self.code.len(), target));
        self.emit_with_operand(BPF_JMP32 | BPF_JEQ, register, operand);
    }

    /// Emits `if register != operand goto target`.
    pub(super) fn jump_if_ne32(&mut self, register: BpfRegister, operand: BpfOperand, target: L) {
        self.unresolved_jumps.push((self.code.len(), target));
        self.emit_with_operand(BPF_JMP32 | BPF_JNE, register, operand);
    }

    /// Emits `if register == operand goto target`.
    pub(super) fn jump_if_eq64(&mut self, register: BpfRegister, operand: BpfOperand, target: L) {
        self.unresolved_jumps.push((self.code.len(), target));
        self.emit_with_operand(BPF_JMP | BPF_JEQ, register, operand);
    }

    /// Emits `goto target`.
    pub(super) fn jump(&mut self, target: L) {
        self.unresolved_jumps.push((self.code.len(), target));
        self.emit(BPF_JMP | BPF_JA, 0, 0, 0, 0);
    }

    /// Emits `R0 = helper(R1, R2, ...)`.
    pub(super) fn call(&mut self, helper: BpfHelper) {
        self.emit(BPF_JMP | BPF_CALL, 0, 0, 0, helper as u32);
    }

    /// Emits `return R0`.
    pub(super) fn exit(&mut self) {
        self.emit(BPF_JMP | BPF_EXIT, 0, 0, 0, 0);
    }

    /// Emits an atomic `*(u64 *)(base + offset) += source`.
    pub(super) fn atomic_add_u64(&mut self, base: BpfRegister, offset: i16, source: BpfRegister) {
        let opcode = BPF_STX | BPF_ATOMIC | BPF_DW;
        self.emit(opcode, base as u8, source as u8, offset, BPF_ADD.into());
    }

    /// Loads the address of a map, to pass to a helper.
    pub(super) fn load_map(&mut self, destination: BpfRegister, map: BorrowedFd<'_>) {
        self.emit_map_load(destination, BPF_PSEUDO_MAP_FD, map);
    }

    /// Emits a BPF instruction that loads the address of the only value in a single-entry array map.
    pub(super) fn load_map_value(&mut self, destination: BpfRegister, map: BorrowedFd<'_>) {
        self.emit_map_load(destination, BPF_PSEUDO_MAP_VALUE, map);
    }

    fn emit_map_load(&mut self, destination: BpfRegister, kind: u8, map: BorrowedFd<'_>) {
        let descriptor = map.as_raw_fd().cast_unsigned();
        self.emit(BPF_LD | BPF_IMM | BPF_DW, destination as u8, kind, 0, descriptor);
        // A 64-bit load takes two slots. The second one holds the offset into the map's value, which is zero.
        self.emit(0, 0, 0, 0, 0);
    }

    fn emit_with_operand(&mut self, opcode: u8, destination: BpfRegister, operand: BpfOperand) {
        match operand {
            BpfOperand::Reg(source) => self.emit(opcode | BPF_X, destination as u8, source as u8, 0, 0),
            BpfOperand::Imm(value) => self.emit(opcode | BPF_K, destination as u8, 0, 0, value),
        }
    }

    fn emit(&mut self, opcode: u8, destination: u8, source: u8, offset: i16, immediate: u32) {
        self.code.push(BpfInstruction {
            opcode,
            destination,
            source,
            offset,
            immediate,
        });
    }
}
