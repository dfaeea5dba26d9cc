//! Drives a Redis server with `GET` and `SET`, with the crate `redis`.
//!
//! Each connection has one command in progress, as with most Redis clients, so nothing is
//! pipelined. An answered `SET` is durable only if the server runs with `appendfsync always`.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_wire::{ErrorBody, ErrorCode};
use redis::{
    AsyncConnectionConfig, Client, Cmd, FromRedisValue, IntoConnectionInfo as _, RedisError,
    aio::MultiplexedConnection, cmd, io::tcp::TcpSettings,
};

use crate::driver::{Driver, ReadValues};

/// A pool of connections to one Redis server.
#[derive(Debug)]
pub(crate) struct Redis {
    client: Client,
    /// Connections without a command in progress. The pool grows to the number of concurrent calls.
    idle: Mutex<Vec<MultiplexedConnection>>,
}

impl Redis {
    /// Connects to `HOST:PORT` or `:PASSWORD@HOST:PORT`, and checks that the server answers.
    pub(crate) async fn connect(address: &str) -> Result<Self, ErrorBody> {
        let without_delay = TcpSettings::default().set_nodelay(true);
        let client = format!("redis://{address}")
            .into_connection_info()
            .and_then(|info| Client::open(info.set_tcp_settings(without_delay)))
            .map_err(|error| ErrorBody::new(ErrorCode::InvalidArgument, error.to_string()))?;
        let redis = Self {
            client,
            idle: Mutex::default(),
        };
        redis.call::<()>(&cmd("PING")).await?;
        Ok(redis)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<MultiplexedConnection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn open(&self) -> Result<MultiplexedConnection, ErrorBody> {
        // The crate's timeouts would turn a stall into errors, and so hide it from the latencies.
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(None);
        let opened = self
            .client
            .get_multiplexed_async_connection_with_config(&config);
        opened.await.map_err(|error| {
            let address = self.client.get_connection_info().addr();
            let message = format!("no connection to Redis at {address}: {error}");
            ErrorBody::new(ErrorCode::Unavailable, message)
        })
    }

    async fn call<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, ErrorBody> {
        let idle = self.idle().pop();
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.open().await?,
        };
        let answer = command.query_async(&mut connection).await;
        // An error with a code is a reply of the server. Any other error may have broken the connection.
        let is_broken = answer.as_ref().is_err_and(|error| error.code().is_none());
        let code = if is_broken {
            ErrorCode::UnknownOutcome
        } else {
            self.idle().push(connection);
            ErrorCode::Unavailable
        };
        answer.map_err(|error: RedisError| ErrorBody::new(code, format!("Redis: {error}")))
    }
}

impl Driver for Redis {
    type Context = ();

    async fn read(&self, key: &str) -> Result<ReadValues<()>, ErrorBody> {
        let value: Option<Bytes> = self.call(cmd("GET").arg(key)).await?;
        Ok(ReadValues {
            values: value.into_iter().collect(),
            context: None,
        })
    }

    async fn write(
        &self,
        key: &str,
        value: Bytes,
        _: Option<&()>,
    ) -> Result<Option<()>, ErrorBody> {
        self.call::<()>(cmd("SET").arg(key).arg(&value[..])).await?;
        Ok(None)
    }

    async fn close(&self) {
        self.idle().clear();
    }
}
