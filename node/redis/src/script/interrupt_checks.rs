//! Makes code without calls and loops interruptible.
//!
//! Luau reports a step only at calls, returns and loops. But one operator can take milliseconds: `s + 1`
//! parses a string of any length. So this module inserts checkpoints into the bytecode, such that no path has
//! more than a few operators between two steps. A checkpoint is a long jump over nothing, which Luau reports.
//!
//! The input always comes from our own compiler. Luau's `Bytecode.h` describes it. Whatever this module does
//! not know is refused, so a new format fails every test of scripts.

/// The versions of the bytecode and of its type information.
const VERSIONS: [u8; 2] = [14, 3];
/// The most operators between two steps.
const OPERATORS_MAX: u8 = 4;
/// The opcode of a jump with an offset of 24 bits. Those of other jumps have 16.
const JUMPX: u8 = 67;

/// An instruction, whose first byte is the opcode, or its auxiliary word.
type CodeWord = [u8; 4];

/// What an instruction means for the time between two steps.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OpcodeCost {
    Constant,
    /// Its time depends on its operands.
    Variable,
    /// Luau reports it.
    Interruptible,
}

/// What this module needs to know about an opcode.
struct Opcode {
    cost: OpcodeCost,
    words: usize,
    jumps: bool,
}

impl Opcode {
    /// `None` for an opcode that only the optimizer emits.
    fn of(code: u8) -> Option<Self> {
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
            // JUMPBACK, FORNLOOP.
            24 | 57 | JUMPX => (Interruptible, 1, true),
            // FORGLOOP.
            58 => (Interruptible, 2, true),
            _ => return None,
        };
        Some(Self { cost, words, jumps })
    }
}

/// Returns the bytecode with checkpoints. `None` if a jump becomes too long, or the format is unknown.
pub(super) fn insert(bytecode: &[u8]) -> Option<Vec<u8>> {
    let mut input = BytecodeReader(bytecode.strip_prefix(&VERSIONS)?);
    for _string in 0..input.varint()? {
        input.length_prefixed()?;
    }
    // No names of userdata types.
    input.expect_bytes(&[0])?;
    let functions = input.varint()?;
    let mut out = input.consumed_since(bytecode).to_vec();
    for _ in 0..functions {
        let function = rewrite_function(input.length_prefixed()?)?;
        put_varint(&mut out, function.len());
        out.extend(function);
    }
    out.extend(input.0);
    Some(out)
}

fn rewrite_function(function: &[u8]) -> Option<Vec<u8>> {
    let mut input = BytecodeReader(function);
    let _header = input.take(5)?;
    let _types = input.length_prefixed()?;
    let mut out = input.consumed_since(function).to_vec();

    let count = input.varint()?;
    let (code, _) = input.take(4 * count)?.as_chunks();
    let code = rewrite_code(code)?;
    put_varint(&mut out, code.len());
    out.extend(code.iter().flat_map(|(word, _)| *word));

    let unchanged = input.0;
    for _ in 0..input.varint()? {
        input.skip_constant()?;
    }
    // The inner functions, the first line, and the name.
    for _ in 0..input.varint()? + 2 {
        input.varint()?;
    }
    let has_lines = input.byte()? == 1;
    out.extend(input.consumed_since(unchanged));

    if has_lines {
        let lines = input.lines(count)?;
        // Each word gets a span of its own, so the logarithm of its size and all offsets are zero.
        out.resize(out.len() + 1 + code.len(), 0);
        let mut last = 0;
        for (_, origin) in code {
            out.extend((lines[origin] - last).to_le_bytes());
            last = lines[origin];
        }
    }
    out.extend(input.0);
    // No names of locals and no feedback slots, which would refer to positions in the code.
    input.expect_bytes(&[0, 0])?;
    Some(out)
}

/// Returns the new words, each with the old position of its instruction.
fn rewrite_code(code: &[CodeWord]) -> Option<Vec<(CodeWord, usize)>> {
    let mut out = Vec::new();
    let mut new_positions = vec![0; code.len()];
    let mut jumps = Vec::new();
    // For each position: the most operators since a step, among the jumps to it. Jumps back are steps.
    let mut arriving = vec![0; code.len()];
    // A metamethod is entered without a step.
    let mut operators = OPERATORS_MAX;
    let mut at = 0;
    while let Some(word) = code.get(at) {
        let opcode = Opcode::of(word[0])?;
        new_positions[at] = out.len();
        operators = operators.max(arriving[at]);
        match opcode.cost {
            OpcodeCost::Constant => {}
            OpcodeCost::Interruptible => operators = 0,
            OpcodeCost::Variable if operators < OPERATORS_MAX => operators += 1,
            OpcodeCost::Variable => {
                out.push(([JUMPX, 0, 0, 0], at));
                operators = 1;
            }
        }
        if opcode.jumps {
            let offset = i32::from_le_bytes(*word) >> offset_shift(*word);
            let target = (at + 1).checked_add_signed(offset.try_into().ok()?)?;
            let most = arriving.get_mut(target)?;
            *most = operators.max(*most);
            jumps.push((out.len(), target));
        }
        out.extend(
            code.get(at..at + opcode.words)?
                .iter()
                .map(|word| (*word, at)),
        );
        at += opcode.words;
    }
    for (from, target) in jumps {
        let offset = i32::try_from(new_positions[target]).ok()? - i32::try_from(from + 1).ok()?;
        out[from].0 = with_offset(out[from].0, offset)?;
    }
    Some(out)
}

/// Returns the number of bits below the offset of a jump.
const fn offset_shift(jump: CodeWord) -> u32 {
    if jump[0] == JUMPX { 8 } else { 16 }
}

fn with_offset(jump: CodeWord, offset: i32) -> Option<CodeWord> {
    let unit = 1 << offset_shift(jump);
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

/// The rest of some bytecode.
struct BytecodeReader<'a>(&'a [u8]);

impl<'a> BytecodeReader<'a> {
    /// Returns what was read since the rest was `earlier`.
    fn consumed_since(&self, earlier: &'a [u8]) -> &'a [u8] {
        &earlier[..earlier.len() - self.0.len()]
    }

    fn take(&mut self, bytes: usize) -> Option<&'a [u8]> {
        self.0.split_off(..bytes)
    }

    fn byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    fn expect_bytes(&mut self, expected: &[u8]) -> Option<()> {
        (self.take(expected.len())? == expected).then_some(())
    }

    fn varint(&mut self) -> Option<usize> {
        let last = self.0.iter().position(|byte| *byte < 0x80)?;
        let digits = self.take(last + 1)?.iter().rev();
        Some(digits.fold(0, |number, byte| number << 7 | usize::from(byte & 0x7f)))
    }

    /// Reads a length, and so many bytes.
    fn length_prefixed(&mut self) -> Option<&'a [u8]> {
        let bytes = self.varint()?;
        self.take(bytes)
    }

    fn skip_constant(&mut self) -> Option<()> {
        match self.byte()? {
            // Nil, a boolean, a number.
            0 => Some(()),
            1 => self.take(1).map(drop),
            2 => self.take(8).map(drop),
            // A string or a closure.
            3 | 6 => self.varint().map(drop),
            // The keys of a table, without and with values.
            5 => (0..self.varint()?).try_for_each(|_| self.varint().map(drop)),
            8 => (0..self.varint()?)
                .try_for_each(|_| self.varint().and_then(|_| self.take(4)).map(drop)),
            _ => None,
        }
    }

    /// Reads the lines of `count` words. A line is the base of its span plus an offset. Both are stored as
    /// differences to the one before.
    fn lines(&mut self, count: usize) -> Option<Vec<i32>> {
        let span = 1 << self.byte()?;
        let mut lines = Vec::with_capacity(count);
        let mut base = 0;
        let mut offset = 0_u8;
        for differences in self.take(count)?.chunks(span) {
            base += i32::from_le_bytes(self.take(4)?.try_into().ok()?);
            for difference in differences {
                offset = offset.wrapping_add(*difference);
                lines.push(base + i32::from(offset));
            }
        }
        Some(lines)
    }
}
