//! Makes code without calls and loops interruptible.
//!
//! Luau checks for interrupts only at calls, returns and loops. But one operator can take milliseconds: `s +
//! 1` parses a string of any length. This module therefore inserts extra checks into the bytecode, at most a
//! few operators apart on any path. Each is a `JUMPX` with offset 0, which calls the interrupt
//! handler.
//!
//! The input always comes from our own compiler, in the format of Luau's `Bytecode.h`. Unknown versions and
//! opcodes are rejected, so a format change fails the script tests.

/// The versions of the bytecode and of its type information.
const BYTECODE_VERSIONS: [u8; 2] = [14, 3];
/// The maximum number of variable-cost instructions between two interrupt checks.
const OPS_BETWEEN_CHECKS_MAX: u8 = 4;
/// The opcode of the long jump, which has a 24-bit offset. Other jumps have 16-bit offsets.
const LONG_JUMP_OPCODE: u8 = 67;
/// The opcode of `CALLFB`, a call whose auxiliary word names a slot for an inliner's statistics.
const FEEDBACK_CALL_OPCODE: u8 = 87;
/// The auxiliary word of a call that records no feedback.
const NO_FEEDBACK_SLOT: InstructionWord = [0xff; 4];

/// An instruction, whose first byte is the opcode, or its auxiliary word.
type InstructionWord = [u8; 4];

/// How an instruction affects the time between two interrupt checks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OpcodeCost {
    Constant,
    /// The instruction's running time depends on its operands.
    Variable,
    /// Luau calls the interrupt handler at this instruction.
    Interruptible,
}

/// The properties of an opcode that matter for rewriting the bytecode.
struct OpcodeProperties {
    cost: OpcodeCost,
    words: usize,
    jumps: bool,
}

impl OpcodeProperties {
    /// `None` for an opcode that only the optimizer emits.
    fn classify_opcode(code: u8) -> Option<Self> {
        use OpcodeCost::{Constant, Interruptible, Variable};
        let (cost, words, jumps) = match code {
            // Loads, upvalues, closures, logic, DUPTABLE and `...`. LOADB skips at most another LOADB.
            0 | 2..=6 | 9..=11 | 19 | 45..=48 | 50 | 54 | 63..=65 | 70 => (Constant, 1, false),
            // GETGLOBAL, SETGLOBAL, NEWTABLE, SETLIST, LOADKX.
            7 | 8 | 53 | 55 | 66 => (Constant, 2, false),
            // JUMP, JUMPIF, JUMPIFNOT, and the forms of FORGPREP.
            23 | 25 | 26 | 59 | 61 | 76 => (Constant, 1, true),
            // Comparisons with a constant.
            77..=80 => (Constant, 2, true),
            // Indexing, arithmetic, CONCAT and LENGTH.
            13 | 14 | 17 | 18 | 33..=44 | 49 | 51 | 52 | 71 | 72 | 81 | 82 => (Variable, 1, false),
            // Indexing by a name, and NAMECALL.
            15 | 16 | 20 => (Variable, 2, false),
            // FORNPREP, which converts strings to numbers.
            56 => (Variable, 1, true),
            // Other comparisons.
            27..=32 => (Variable, 2, true),
            // CALL, RETURN.
            21 | 22 => (Interruptible, 1, false),
            FEEDBACK_CALL_OPCODE => (Interruptible, 2, false),
            // JUMPBACK, FORNLOOP.
            24 | 57 | LONG_JUMP_OPCODE => (Interruptible, 1, true),
            // FORGLOOP.
            58 => (Interruptible, 2, true),
            _ => return None,
        };
        Some(Self { cost, words, jumps })
    }
}

/// Inserts interrupt checks into the bytecode. `None` if a jump offset overflows, or the format is unknown.
pub(super) fn insert_checks_in_bytecode(bytecode: &[u8]) -> Option<Vec<u8>> {
    let mut input = BytecodeReader(bytecode.strip_prefix(&BYTECODE_VERSIONS)?);
    for _string in 0..input.read_varint()? {
        input.read_length_prefixed()?;
    }
    // The list of userdata type names must be empty.
    input.expect_bytes(&[0])?;
    let functions = input.read_varint()?;
    let mut out = input.bytes_read_since(bytecode).to_vec();
    for _ in 0..functions {
        let function = insert_checks_in_function(input.read_length_prefixed()?)?;
        put_varint(&mut out, function.len());
        out.extend(function);
    }
    out.extend(input.0);
    Some(out)
}

fn insert_checks_in_function(function: &[u8]) -> Option<Vec<u8>> {
    let mut input = BytecodeReader(function);
    let _header = input.read_bytes(5)?;
    let _types = input.read_length_prefixed()?;
    let mut out = input.bytes_read_since(function).to_vec();

    let count = input.read_varint()?;
    let (code, _) = input.read_bytes(4 * count)?.as_chunks();
    let code = insert_checks_in_instructions(code)?;
    put_varint(&mut out, code.len());
    out.extend(code.iter().flat_map(|(word, _)| *word));

    let unchanged = input.0;
    for _ in 0..input.read_varint()? {
        input.skip_constant()?;
    }
    // Skip the ids of nested functions, the first line number, and the function name.
    for _ in 0..input.read_varint()? + 2 {
        input.read_varint()?;
    }
    let has_lines = input.read_byte()? == 1;
    out.extend(input.bytes_read_since(unchanged));

    if has_lines {
        let lines = input.read_line_numbers(count)?;
        // Write line info with one span per code word, so log2 of the span size and all offsets are zero.
        out.resize(out.len() + 1 + code.len(), 0);
        let mut last = 0;
        for (_, origin) in code {
            out.extend((lines[origin] - last).to_le_bytes());
            last = lines[origin];
        }
    }
    out.extend(input.0);
    // Local variable names must be absent, because their code positions would be stale.
    input.expect_bytes(&[0])?;
    Some(out)
}

/// Inserts interrupt checks into a function. Returns each new code word with its original position.
fn insert_checks_in_instructions(
    code: &[InstructionWord],
) -> Option<Vec<(InstructionWord, usize)>> {
    let mut out = Vec::new();
    let mut new_positions = vec![0; code.len()];
    let mut jumps = Vec::new();
    // Per jump target, the most operators executed since an interrupt check. Backward jumps always check.
    let mut arriving = vec![0; code.len()];
    // Start at the limit, because a function may be entered as a metamethod, without an interrupt check.
    let mut operators = OPS_BETWEEN_CHECKS_MAX;
    let mut at = 0;
    while let Some(word) = code.get(at) {
        let opcode = OpcodeProperties::classify_opcode(word[0])?;
        new_positions[at] = out.len();
        operators = operators.max(arriving[at]);
        match opcode.cost {
            OpcodeCost::Constant => {}
            OpcodeCost::Interruptible => operators = 0,
            OpcodeCost::Variable if operators < OPS_BETWEEN_CHECKS_MAX => operators += 1,
            OpcodeCost::Variable => {
                out.push(([LONG_JUMP_OPCODE, 0, 0, 0], at));
                operators = 1;
            }
        }
        if opcode.jumps {
            let offset = i32::from_le_bytes(*word) >> jump_offset_shift(*word);
            let target = (at + 1).checked_add_signed(offset.try_into().ok()?)?;
            let most = arriving.get_mut(target)?;
            *most = operators.max(*most);
            jumps.push((out.len(), target));
        }
        out.extend(code.get(at..at + opcode.words)?.iter().map(|word| (*word, at)));
        if word[0] == FEEDBACK_CALL_OPCODE {
            out.last_mut()?.0 = NO_FEEDBACK_SLOT; // the slot's code position is stale
        }
        at += opcode.words;
    }
    for (from, target) in jumps {
        let offset = i32::try_from(new_positions[target]).ok()? - i32::try_from(from + 1).ok()?;
        out[from].0 = with_jump_offset(out[from].0, offset)?;
    }
    Some(out)
}

/// Returns the bit position of the offset within a jump instruction.
const fn jump_offset_shift(jump: InstructionWord) -> u32 {
    if jump[0] == LONG_JUMP_OPCODE { 8 } else { 16 }
}

fn with_jump_offset(jump: InstructionWord, offset: i32) -> Option<InstructionWord> {
    let unit = 1 << jump_offset_shift(jump);
    let rest = i32::from_le_bytes(jump) & (unit - 1);
    Some((offset.checked_mul(unit)? | rest).to_le_bytes())
}

fn put_varint(out: &mut Vec<u8>, mut number: usize) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

/// A cursor over the unread part of the bytecode.
struct BytecodeReader<'a>(&'a [u8]);

impl<'a> BytecodeReader<'a> {
    /// Returns the bytes read since the cursor was at `earlier`.
    fn bytes_read_since(&self, earlier: &'a [u8]) -> &'a [u8] {
        &earlier[..earlier.len() - self.0.len()]
    }

    fn read_bytes(&mut self, bytes: usize) -> Option<&'a [u8]> {
        self.0.split_off(..bytes)
    }

    fn read_byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    fn expect_bytes(&mut self, expected: &[u8]) -> Option<()> {
        (self.read_bytes(expected.len())? == expected).then_some(())
    }

    fn read_varint(&mut self) -> Option<usize> {
        let last = self.0.iter().position(|byte| *byte < 0x80)?;
        let digits = self.read_bytes(last + 1)?.iter().rev();
        Some(digits.fold(0, |number, byte| number << 7 | usize::from(byte & 0x7f)))
    }

    fn read_length_prefixed(&mut self) -> Option<&'a [u8]> {
        let bytes = self.read_varint()?;
        self.read_bytes(bytes)
    }

    fn skip_constant(&mut self) -> Option<()> {
        match self.read_byte()? {
            // Nil, a boolean, a number.
            0 => Some(()),
            1 => self.read_bytes(1).map(drop),
            2 => self.read_bytes(8).map(drop),
            // A string or a closure.
            3 | 6 => self.read_varint().map(drop),
            // The keys of a table, without and with values.
            5 => (0..self.read_varint()?).try_for_each(|_| self.read_varint().map(drop)),
            8 => (0..self.read_varint()?)
                .try_for_each(|_| self.read_varint().and_then(|_| self.read_bytes(4)).map(drop)),
            _ => None,
        }
    }

    /// Reads the source line numbers of `count` code words. Each is the base of its span plus an offset, and
    /// both parts are delta-encoded.
    fn read_line_numbers(&mut self, count: usize) -> Option<Vec<i32>> {
        let span = 1 << self.read_byte()?;
        let mut lines = Vec::with_capacity(count);
        let mut base = 0;
        let mut offset = 0_u8;
        for differences in self.read_bytes(count)?.chunks(span) {
            base += i32::from_le_bytes(self.read_bytes(4)?.try_into().ok()?);
            for difference in differences {
                offset = offset.wrapping_add(*difference);
                lines.push(base + i32::from(offset));
            }
        }
        Some(lines)
    }
}
