//! Conversions between replies and Lua values, by Redis's rules.
//!
//! Tables are read without their metatables, so no code of the script runs during a conversion.

use bytes::Bytes;
use mlua::{IntoLua, Lua, LuaString, Result, Value};

use super::limits::{HostAllocationBudget, ScriptResourceMeter};
use crate::resp::{Reply, format_double};

/// The maximum depth of the tables in a script's reply.
const DEPTH_MAX: usize = 100;
/// The text of an error or a status is cut after this many bytes.
const STATUS_OR_ERROR_BYTES_MAX: usize = 16 << 10;

/// Returns a Lua number as a float, even if `mlua` represents it as an integer.
#[expect(clippy::cast_precision_loss, reason = "the integer was a float")]
pub(super) fn lua_number_to_f64(value: &Value) -> Option<f64> {
    let whole = || value.as_integer().map(|whole| whole as f64);
    value.as_number().or_else(whole)
}

/// Formats a number as C's `%.{digits}g` does.
pub(super) fn format_printf_g(number: f64, digits: u8) -> String {
    let scientific = format!("{number:.*e}", usize::from(digits - 1));
    let parts = scientific.split_once('e');
    let Some((mantissa, Ok(power))) = parts.map(|(left, right)| (left, right.parse::<i32>()))
    else {
        return scientific.to_ascii_lowercase();
    };
    let trimmed = |text: &str| {
        if text.contains('.') {
            text.trim_end_matches('0').trim_end_matches('.').to_owned()
        } else {
            text.to_owned()
        }
    };
    match usize::try_from(i32::from(digits) - 1 - power) {
        Ok(decimals) if power >= -4 => trimmed(&format!("{number:.decimals$}")),
        _ => format!("{}e{power:+03}", trimmed(mantissa)),
    }
}

/// Truncates a string and replaces its line breaks, for use in an error or status reply.
pub(super) fn truncate_to_single_line(text: &LuaString) -> String {
    let bytes = text.as_bytes();
    String::from_utf8_lossy(&bytes[..bytes.len().min(STATUS_OR_ERROR_BYTES_MAX)])
        .replace(['\r', '\n'], " ")
}

/// Converts between Redis replies and Lua values, and charges the work to the script's limits.
pub(super) struct LuaReplyConverter<'a> {
    pub(super) lua: &'a Lua,
    pub(super) meter: &'a mut ScriptResourceMeter,
    pub(super) budget: &'a mut HostAllocationBudget,
    /// True after `redis.setresp(3)`.
    pub(super) is_resp3: bool,
}

impl LuaReplyConverter<'_> {
    /// Converts an argument of `redis.call`. `None` if it is neither a string nor a number.
    pub(super) fn lua_to_argument(&mut self, value: &Value) -> Result<Option<Bytes>> {
        if let Some(text) = value.as_string() {
            return self.copy_lua_string(text).map(Some);
        }
        self.budget.charge_bytes(0, self.meter)?;
        let whole = value.as_integer().map(|whole| whole.to_string());
        let text = whole.or_else(|| {
            lua_number_to_f64(value).map(|number| format_double(number).to_lowercase())
        });
        Ok(text.map(Bytes::from))
    }

    fn copy_lua_string(&mut self, text: &LuaString) -> Result<Bytes> {
        let bytes = text.as_bytes();
        self.budget.charge_bytes(bytes.len(), self.meter)?;
        Ok(Bytes::copy_from_slice(&bytes))
    }

    /// Converts a command's reply into a Lua value.
    pub(super) fn reply_to_lua(&mut self, reply: Reply) -> Result<Value> {
        self.budget.charge_bytes(0, self.meter)?;
        match reply {
            Reply::Simple(text) => self.single_field_table("ok", text),
            Reply::Status(text) => self.single_field_table("ok", text),
            Reply::Error(text) => self.single_field_table("err", text),
            Reply::Integer(number) => Ok(Value::Integer(number)),
            Reply::Double(number) if self.is_resp3 => self.single_field_table("double", number),
            Reply::Double(number) => format_double(number).into_lua(self.lua),
            Reply::Bulk(bytes) => {
                self.budget.charge_bytes(bytes.len(), self.meter)?;
                self.lua.create_string(bytes).map(Value::String)
            }
            Reply::Nil | Reply::NilArray if self.is_resp3 => Ok(Value::Nil),
            Reply::Nil | Reply::NilArray => Ok(Value::Boolean(false)),
            Reply::Set(members) if self.is_resp3 => {
                let set = self.lua.create_table()?;
                for member in members {
                    set.raw_set(self.reply_to_lua(member)?, true)?;
                }
                self.single_field_table("set", set)
            }
            Reply::Map(pairs) if self.is_resp3 => {
                let map = self.lua.create_table()?;
                for (key, value) in pairs {
                    map.raw_set(self.reply_to_lua(key)?, self.reply_to_lua(value)?)?;
                }
                self.single_field_table("map", map)
            }
            Reply::Pairs(pairs) if self.is_resp3 => {
                let nested = |(key, value)| Reply::Array(vec![key, value]);
                self.replies_to_lua_array(pairs.into_iter().map(nested).collect())
            }
            Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => {
                self.replies_to_lua_array(items)
            }
            Reply::Map(pairs) | Reply::Pairs(pairs) => {
                self.replies_to_lua_array(pairs.into_iter().flat_map(<[_; 2]>::from).collect())
            }
        }
    }

    fn single_field_table(&self, tag: &str, value: impl IntoLua) -> Result<Value> {
        self.lua.create_table_from([(tag, value)]).map(Value::Table)
    }

    fn replies_to_lua_array(&mut self, items: Vec<Reply>) -> Result<Value> {
        let table = self.lua.create_table_with_capacity(items.len(), 0)?;
        for (item, position) in items.into_iter().zip(1..) {
            table.raw_seti(position, self.reply_to_lua(item)?)?;
        }
        Ok(Value::Table(table))
    }

    /// Converts a script's return value into a reply. `depth` is the current nesting level of tables.
    pub(super) fn lua_to_reply(&mut self, value: &Value, depth: usize) -> Result<Reply> {
        if let Some(text) = value.as_string() {
            return self.copy_lua_string(text).map(Reply::Bulk);
        }
        self.budget.charge_bytes(0, self.meter)?;
        if let Some(number) = lua_number_to_f64(value) {
            #[expect(clippy::cast_possible_truncation, reason = "Redis drops the fraction")]
            return Ok(Reply::Integer(number as i64));
        }
        let Some(table) = value.as_table() else {
            let flag = value.as_boolean().filter(|yes| *yes || self.is_resp3);
            return Ok(flag.map_or(Reply::Nil, Reply::from_bool));
        };
        if depth >= DEPTH_MAX {
            let limit = format!("{DEPTH_MAX} nested tables in its reply");
            return Err(self.meter.abort_for_exceeded_limit(&limit));
        }
        for (tag, kind) in [("err", Reply::Error as fn(_) -> _), ("ok", Reply::Status)] {
            if let Value::String(text) = table.raw_get(tag)? {
                let text = truncate_to_single_line(&text);
                self.budget.charge_bytes(text.len(), self.meter)?;
                return Ok(kind(text));
            }
        }
        if let Some(number) = lua_number_to_f64(&table.raw_get("double")?) {
            return Ok(Reply::Double(number));
        }
        if let Value::String(digits) = table.raw_get("big_number")? {
            return self.copy_lua_string(&digits).map(Reply::Bulk);
        }
        if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
            && let Value::String(text) = verbatim.raw_get("string")?
        {
            return self.copy_lua_string(&text).map(Reply::Bulk);
        }
        if let Value::Table(map) = table.raw_get("map")? {
            let mut pairs = Vec::new();
            map.for_each(|key, value| {
                pairs.push((
                    self.lua_to_reply(&key, depth + 1)?,
                    self.lua_to_reply(&value, depth + 1)?,
                ));
                Ok(())
            })?;
            return Ok(Reply::Map(pairs));
        }
        let mut items = Vec::new();
        if let Value::Table(set) = table.raw_get("set")? {
            set.for_each(|member, _: Value| {
                items.push(self.lua_to_reply(&member, depth + 1)?);
                Ok(())
            })?;
            return Ok(Reply::Set(items));
        }
        for item in table.sequence_values() {
            items.push(self.lua_to_reply(&item?, depth + 1)?);
        }
        Ok(Reply::Array(items))
    }
}
