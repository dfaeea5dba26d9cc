//! `cjson.encode` and `cjson.decode`.
//!
//! `serde_json` cannot be used: it accepts only UTF-8, but scripts expect arbitrary bytes to round-trip.

use mlua::{Error, Lua, Result, Table, Value};

use super::{
    limits::{BYTES_PER_CPU_STEP, HostAllocationBudget, ScriptResourceMeter},
    lua_conversion::{format_printf_g, lua_number_to_f64},
};

/// The maximum depth of arrays and objects. It bounds the recursion.
const DEPTH_MAX: usize = 200;
/// The letters that may follow a backslash, and the bytes that they stand for.
const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (b'b', 8),
    (b'f', 12),
    (b'n', b'\n'),
    (b'r', b'\r'),
    (b't', b'\t'),
];

/// Returns the JSON text of a value.
pub(super) fn encode(value: &Value, meter: &mut ScriptResourceMeter) -> Result<Vec<u8>> {
    let mut writer =
        LuaToJsonWriter { out: Vec::new(), budget: HostAllocationBudget::new("JSON"), meter };
    writer.write_value(value, 0)?;
    Ok(writer.out)
}

struct LuaToJsonWriter<'a> {
    out: Vec<u8>,
    budget: HostAllocationBudget,
    meter: &'a mut ScriptResourceMeter,
}

fn cannot_serialize_error(what: &str) -> Error {
    Error::runtime(format!("Cannot serialise {what}"))
}

impl LuaToJsonWriter<'_> {
    fn write_bytes(&mut self, bytes: &[u8]) -> Result<()> {
        self.budget.charge_bytes(bytes.len(), self.meter)?;
        self.out.extend_from_slice(bytes);
        Ok(())
    }

    fn write_value(&mut self, value: &Value, depth: usize) -> Result<()> {
        if let Some(text) = value.as_string() {
            self.write_string(&text.as_bytes())
        } else if let Some(number) = lua_number_to_f64(value) {
            if !number.is_finite() {
                return Err(cannot_serialize_error("number: must not be NaN or Inf"));
            }
            self.meter.charge_steps(10)?;
            self.write_bytes(format_printf_g(number, 14).as_bytes())
        } else if let Some(table) = value.as_table() {
            self.write_table(table, depth + 1)
        } else if let Some(yes) = value.as_boolean() {
            self.write_bytes(if yes { b"true" } else { b"false" })
        } else if value.is_nil() || value.is_null() {
            self.write_bytes(b"null")
        } else {
            let kind = value.type_name();
            Err(cannot_serialize_error(&format!("{kind}: type not supported")))
        }
    }

    fn write_string(&mut self, text: &[u8]) -> Result<()> {
        let is_special = |byte: &u8| byte.is_ascii_control() || b"\"\\/".contains(byte);
        let specials = text.iter().filter(|byte| is_special(byte)).count();
        self.budget.charge_bytes(text.len() + 5 * specials, self.meter)?;
        self.meter.charge_steps(specials + text.len() / 16)?;
        self.out.push(b'"');
        for byte in text {
            if !is_special(byte) {
                self.out.push(*byte);
            } else if let Some((letter, _)) =
                ESCAPES.iter().find(|(_, unescaped)| unescaped == byte)
            {
                self.out.extend([b'\\', *letter]);
            } else {
                self.out.extend(format!("\\u{byte:04x}").bytes());
            }
        }
        self.out.push(b'"');
        Ok(())
    }

    /// Returns the length of a table whose keys are all positive integers, and zero for any other.
    fn array_length(&mut self, table: &Table) -> Result<usize> {
        let mut count = 0;
        let mut last = 0;
        for pair in table.pairs::<Value, Value>() {
            self.meter.charge_steps(1)?;
            let Some(position) = pair?.0.as_usize().filter(|position| *position > 0) else {
                return Ok(0);
            };
            count += 1;
            last = last.max(position);
        }
        if last > 10 && last > 2 * count {
            return Err(cannot_serialize_error("table: excessively sparse array"));
        }
        Ok(last)
    }

    fn write_table(&mut self, table: &Table, depth: usize) -> Result<()> {
        if depth > DEPTH_MAX {
            let message = format!("Cannot serialise, excessive nesting ({depth})");
            return Err(Error::runtime(message));
        }
        let length = self.array_length(table)?;
        if length > 0 {
            for position in 1..=length {
                self.out.push(if position == 1 { b'[' } else { b',' });
                self.write_value(&table.raw_get(position)?, depth)?;
            }
            return self.write_bytes(b"]");
        }
        self.out.push(b'{');
        for (at, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            if at > 0 {
                self.out.push(b',');
            }
            if let Some(text) = key.as_string() {
                self.write_string(&text.as_bytes())?;
            } else {
                let key = lua_number_to_f64(&key).ok_or_else(|| {
                    cannot_serialize_error("a key that is not a number or string")
                })?;
                self.write_string(format_printf_g(key, 14).as_bytes())?;
            }
            self.out.push(b':');
            self.write_value(&value, depth)?;
        }
        self.write_bytes(b"}")
    }
}

/// Returns the value of a JSON text.
pub(super) fn decode(lua: &Lua, text: &[u8], meter: &mut ScriptResourceMeter) -> Result<Value> {
    meter.charge_steps(text.len() * 8 / BYTES_PER_CPU_STEP)?;
    let mut reader = JsonToLuaParser { lua, meter, text, at: 0 };
    let value = reader.parse_value(0)?;
    match reader.peek() {
        None => Ok(value),
        Some(_) => Err(reader.unexpected_token_error("the end")),
    }
}

struct JsonToLuaParser<'a> {
    lua: &'a Lua,
    meter: &'a mut ScriptResourceMeter,
    text: &'a [u8],
    at: usize,
}

impl JsonToLuaParser<'_> {
    fn unexpected_token_error(&self, what: &str) -> Error {
        let position = self.at + 1;
        Error::runtime(format!("Expected {what} but found invalid token at character {position}"))
    }

    /// Skips white space, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        self.at = self.text.len() - self.text[self.at..].trim_ascii_start().len();
        self.text.get(self.at).copied()
    }

    /// Skips white space, and then this token if it comes next.
    fn consume_token(&mut self, token: &str) -> bool {
        self.peek();
        let is_next = self.text[self.at..].starts_with(token.as_bytes());
        if is_next {
            self.at += token.len();
        }
        is_next
    }

    fn parse_value(&mut self, depth: usize) -> Result<Value> {
        self.meter.charge_steps(2)?;
        match self.peek() {
            Some(b'"') => self.parse_string(),
            Some(b'[') => self.parse_array_or_object(false, depth + 1),
            Some(b'{') => self.parse_array_or_object(true, depth + 1),
            Some(b'-' | b'0'..=b'9') => self.parse_number(),
            _ if self.consume_token("true") => Ok(Value::Boolean(true)),
            _ if self.consume_token("false") => Ok(Value::Boolean(false)),
            _ if self.consume_token("null") => Ok(Value::NULL),
            _ => Err(self.unexpected_token_error("value")),
        }
    }

    fn parse_number(&mut self) -> Result<Value> {
        let rest = &self.text[self.at..];
        let is_part = |byte: &&u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
        let length = rest.iter().take_while(is_part).count();
        let number = String::from_utf8_lossy(&rest[..length]).parse();
        let number = number.map_err(|_| self.unexpected_token_error("value"))?;
        self.at += length;
        Ok(Value::Number(number))
    }

    fn parse_array_or_object(&mut self, is_object: bool, depth: usize) -> Result<Value> {
        self.at += 1;
        if depth > DEPTH_MAX {
            return Err(Error::runtime(format!(
                "Found too many nested data structures ({depth}) at character {}",
                self.at
            )));
        }
        let table = self.lua.create_table()?;
        let end = if is_object { "}" } else { "]" };
        let mut count = 0;
        while !self.consume_token(end) {
            if count > 0 && !self.consume_token(",") {
                return Err(self.unexpected_token_error(&format!("comma or '{end}'")));
            }
            count += 1;
            let key = if is_object { self.parse_object_key()? } else { Value::Integer(count) };
            table.raw_set(key, self.parse_value(depth)?)?;
        }
        Ok(Value::Table(table))
    }

    fn parse_object_key(&mut self) -> Result<Value> {
        if self.peek() != Some(b'"') {
            return Err(self.unexpected_token_error("object key string"));
        }
        let key = self.parse_string()?;
        if !self.consume_token(":") {
            return Err(self.unexpected_token_error("colon"));
        }
        Ok(key)
    }

    fn next_byte(&mut self) -> Option<u8> {
        let byte = *self.text.get(self.at)?;
        self.at += 1;
        Some(byte)
    }

    fn parse_string(&mut self) -> Result<Value> {
        self.at += 1;
        let mut out = Vec::new();
        loop {
            match self.next_byte() {
                None => return Err(self.unexpected_token_error("the end of the string")),
                Some(b'"') => return self.lua.create_string(out).map(Value::String),
                Some(b'\\') => {
                    let unescaped = self
                        .parse_escape()
                        .ok_or_else(|| self.unexpected_token_error("escape code"))?;
                    out.extend(unescaped.encode_utf8(&mut [0; 4]).bytes());
                }
                Some(byte) => out.push(byte),
            }
        }
    }

    /// Parses the escape sequence after a backslash.
    fn parse_escape(&mut self) -> Option<char> {
        let letter = self.next_byte()?;
        if letter != b'u' {
            let (_, unescaped) = ESCAPES.iter().find(|(known, _)| *known == letter)?;
            return Some(char::from(*unescaped));
        }
        let first = self.parse_utf16_code_unit()?;
        if let Some(whole) = char::from_u32(first.into()) {
            return Some(whole);
        }
        if [self.next_byte()?, self.next_byte()?] != *b"\\u" {
            return None;
        }
        char::decode_utf16([first, self.parse_utf16_code_unit()?]).next()?.ok()
    }

    fn parse_utf16_code_unit(&mut self) -> Option<u16> {
        let digit = |unit: u32, _| Some(unit << 4 | char::from(self.next_byte()?).to_digit(16)?);
        (0..4).try_fold(0, digit)?.try_into().ok()
    }
}
