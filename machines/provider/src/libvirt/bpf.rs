//! Compiles rules for Ethernet frames to classic BPF, because not every kernel has tc's `flower`, or its action `drop`.

const LOAD_WORD: u16 = 0x20;
const LOAD_HALF_WORD: u16 = 0x28;
const LOAD_LENGTH: u16 = 0x80;
const AND: u16 = 0x54;
const JUMP_IF_EQUAL: u16 = 0x15;
const JUMP_IF_AT_LEAST: u16 = 0x35;
const RETURN: u16 = 0x06;
const SKF_AD_MARK: u32 = 0xffff_f014;
const SKF_AD_VLAN_TAG_PRESENT: u32 = 0xffff_f030;
const TC_ACT_OK: u32 = 0;
const TC_ACT_SHOT: u32 = 2;
/// The headers of Ethernet and IPv4.
const MIN_FRAME_BYTES: u32 = 34;

/// A part of a frame, at an offset in bytes, or of its metadata.
#[derive(Clone, Copy)]
pub(super) enum Field {
    Word(u32),
    HalfWord(u32),
    Mark,
    HasVlanTag,
}

impl Field {
    pub(super) fn equals(self, value: u32) -> Condition {
        self.has_bits(u32::MAX, value)
    }

    pub(super) fn has_bits(self, mask: u32, value: u32) -> Condition {
        Condition {
            field: self,
            mask,
            value,
        }
    }
}

/// A comparison, which is false if the frame ends before the field does.
#[derive(Clone, Copy)]
pub(super) struct Condition {
    field: Field,
    mask: u32,
    value: u32,
}

/// A sequence of rules. The first one with a verdict decides, and a frame without a verdict passes.
pub(super) struct FrameFilter {
    instructions: Vec<String>,
}

impl FrameFilter {
    pub(super) fn new() -> Self {
        let mut filter = Self {
            instructions: Vec::new(),
        };
        filter.push(LOAD_LENGTH, 0, 0, 0);
        filter.push(JUMP_IF_AT_LEAST, 1, 0, MIN_FRAME_BYTES);
        filter.push(RETURN, 0, 0, TC_ACT_SHOT);
        filter
    }

    pub(super) fn accept_if(&mut self, conditions: &[Condition]) {
        self.skip_next_unless(conditions);
        self.push(RETURN, 0, 0, TC_ACT_OK);
    }

    pub(super) fn drop_if(&mut self, conditions: &[Condition]) {
        self.skip_next_unless(conditions);
        self.push(RETURN, 0, 0, TC_ACT_SHOT);
    }

    pub(super) fn drop_unless(&mut self, conditions: &[Condition]) {
        self.skip_next_unless(conditions);
        self.push(JUMP_IF_AT_LEAST, 1, 1, 0);
        self.push(RETURN, 0, 0, TC_ACT_SHOT);
    }

    /// Returns the program in the format of tc-bpf(8).
    pub(super) fn into_bytecode(mut self) -> String {
        self.accept_if(&[]);
        format!("{},{}", self.instructions.len(), self.instructions.join(","))
    }

    fn skip_next_unless(&mut self, conditions: &[Condition]) {
        let mut steps = Vec::new();
        for &Condition { field, mask, value } in conditions {
            let (load, end) = match field {
                Field::Word(offset) => ((LOAD_WORD, offset), offset + 4),
                Field::HalfWord(offset) => ((LOAD_HALF_WORD, offset), offset + 2),
                Field::Mark => ((LOAD_WORD, SKF_AD_MARK), 0),
                Field::HasVlanTag => ((LOAD_WORD, SKF_AD_VLAN_TAG_PRESENT), 0),
            };
            // A load beyond the frame would end the program with `TC_ACT_OK`.
            if end > MIN_FRAME_BYTES {
                steps.extend([(LOAD_LENGTH, 0), (JUMP_IF_AT_LEAST, end)]);
            }
            steps.push(load);
            if mask != u32::MAX {
                steps.push((AND, mask));
            }
            steps.push((JUMP_IF_EQUAL, value));
        }
        for (index, &(opcode, operand)) in steps.iter().enumerate() {
            let is_jump = [JUMP_IF_EQUAL, JUMP_IF_AT_LEAST].contains(&opcode);
            self.push(opcode, 0, if is_jump { steps.len() - index } else { 0 }, operand);
        }
    }

    fn push(&mut self, opcode: u16, skip_if_true: usize, skip_if_false: usize, operand: u32) {
        self.instructions
            .push(format!("{opcode} {skip_if_true} {skip_if_false} {operand}"));
    }
}
