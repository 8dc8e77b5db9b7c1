//! Commands for the handshake and for information about the server, such as `HELLO` and `CONFIG`.

use bytes::Bytes;

use super::Session;
use crate::redis::arguments::{REDIS_DATABASES, keyword, shown};
use crate::redis::commands::{self, COMMANDS, Command, Effect, Kind, REDIS_VERSION};
use crate::redis::glob;
use crate::redis::numbers::parse_integer;
use crate::redis::reply::{Answer, Failure, OK, Protocol, Reply};

/// Memory that the reply to `COMMAND` takes.
pub(super) const COMMANDS_BYTES: usize = COMMANDS.len() * 512;

const NAME_BYTES_MAX: usize = 256;

pub(super) fn unknown_subcommand(command: &str, arguments: &[Bytes]) -> Failure {
    let name = arguments.first().map(|name| shown(name)).unwrap_or_default();
    Failure::error(format_args!(
        "unknown subcommand or wrong number of arguments for '{name}': docs/redis.md lists what {command} can do in mökv"
    ))
}

impl Session {
    pub(super) async fn hello(&mut self, arguments: &[Bytes]) -> Answer {
        let protocol = match arguments.first().map(|version| parse_integer(version)) {
            None => self.protocol,
            Some(Some(2)) => Protocol::Resp2,
            Some(Some(3)) => Protocol::Resp3,
            Some(Some(_)) => return Err(Failure::Command(Reply::error("NOPROTO unsupported protocol version"))),
            Some(None) => return Err(Failure::error("Protocol version is not an integer or out of range")),
        };
        let (mut options, mut login, mut name) = (arguments.get(1..).unwrap_or_default(), None, None);
        while let [option, rest @ ..] = options {
            options = rest;
            let wrong = || Failure::error(format_args!("Syntax error in HELLO option '{}'", shown(option)));
            match &*keyword(option) {
                "auth" => login = Some(options.split_off(..2).ok_or_else(wrong)?),
                "setname" => name = Some(options.split_off_first().ok_or_else(wrong)?),
                _ => return Err(wrong()),
            }
        }
        if let Some(login) = login {
            self.auth(login).await?;
        }
        self.check_may_discover()?;
        name.map(|name| self.set_name(name)).transpose()?;
        self.protocol = protocol;
        let fields = [
            ("server", Reply::text("redis")),
            ("version", Reply::text(REDIS_VERSION)),
            ("proto", Reply::Integer(protocol as i64)),
            ("id", Reply::number(self.id)),
            ("mode", Reply::text(self.mode())),
            // Every node takes writes.
            ("role", Reply::text("master")),
            ("modules", Reply::Array(Vec::new())),
        ];
        Ok(Reply::Map(fields.into_iter().flat_map(|(name, value)| [Reply::text(name), value]).collect()))
    }

    fn set_name(&mut self, name: &Bytes) -> Answer {
        if name.len() > NAME_BYTES_MAX || !name.iter().all(u8::is_ascii_graphic) {
            return Err(Failure::error(format_args!(
                "Client names cannot contain spaces, newlines or special characters, or exceed {NAME_BYTES_MAX} bytes."
            )));
        }
        self.name = name.clone();
        Ok(OK)
    }

    pub(super) fn client(&mut self, arguments: &[Bytes]) -> Answer {
        match (&*keyword(&arguments[0]), &arguments[1..]) {
            ("id", []) => Ok(Reply::number(self.id)),
            ("setname", [name]) => self.set_name(name),
            ("getname", []) => Ok(Some(self.name.clone()).filter(|name| !name.is_empty()).into()),
            ("setinfo", [_, _]) | ("maint_notifications", [_, ..]) | ("no-evict" | "no-touch", [_]) => Ok(OK),
            ("info", []) => Ok(Reply::text(format!(
                "id={} addr={} name={} db={} user={} resp={}\n",
                self.id,
                self.connection.address().map(|address| address.to_string()).unwrap_or_default(),
                String::from_utf8_lossy(&self.name),
                self.database.0,
                self.principal.user().map_or("default", |name| name),
                self.protocol as u8,
            ))),
            _ => Err(unknown_subcommand("CLIENT", arguments)),
        }
    }

    /// Answers `CONFIG GET` with the Redis settings that come closest to mökv's behaviour.
    pub(super) fn config(&self, arguments: &[Bytes]) -> Answer {
        if keyword(&arguments[0]) != "get" || arguments.len() < 2 {
            return Err(unknown_subcommand("CONFIG", arguments));
        }
        let settings = [
            ("appendfsync", "always".into()),
            ("appendonly", "yes".into()),
            ("databases", REDIS_DATABASES.to_string()),
            ("maxclients", self.server.options.connections_max.to_string()),
            ("maxmemory", self.node().memory_quota().unwrap_or(0).to_string()),
            ("maxmemory-policy", "noeviction".into()),
            ("notify-keyspace-events", String::new()),
            ("save", String::new()),
            ("timeout", "0".into()),
        ];
        let is_wanted = |name: &str| {
            arguments[1..].iter().any(|pattern| glob::matches(keyword(pattern).as_bytes(), name.as_bytes()))
        };
        let wanted = settings.into_iter().filter(|(name, _)| is_wanted(name));
        Ok(Reply::Map(wanted.flat_map(|(name, value)| [Reply::text(name), Reply::text(value)]).collect()))
    }

    /// Answers `WAIT` with the number of other nodes that are guaranteed to have each acknowledged write.
    pub(super) fn replicas(&self) -> Reply {
        Reply::number(self.node().raft().members().iter().filter(|member| member.is_voter).count() / 2)
    }
}

/// Answers `COMMAND`. The reply does not say which arguments are keys, because only Redis Cluster needs that.
pub(super) fn command(arguments: &[Bytes]) -> Answer {
    let describe = |command: &Command| {
        let flag = match command.kind {
            Kind::Data(Effect::Reads, _) => Some(Reply::status("readonly")),
            Kind::Data(Effect::Writes, _) => Some(Reply::status("write")),
            Kind::Data(Effect::None, _) | Kind::Pipelined(_) | Kind::Control(_) => None,
        };
        let fields =
            [Reply::text(command.name), Reply::number(command.arity), Reply::Array(flag.into_iter().collect())];
        Reply::Array(fields.into_iter().chain([0; 3].map(Reply::Integer)).collect())
    };
    let by_name = |name: &Bytes| commands::find(name).map_or(Reply::Null, |index| describe(&COMMANDS[index]));
    match (arguments.first().map(|name| keyword(name)).as_deref(), arguments) {
        (None, _) | (Some("info"), [_]) => Ok(Reply::Array(COMMANDS.iter().map(describe).collect())),
        (Some("info"), [_, names @ ..]) if names.len() <= COMMANDS.len() => {
            Ok(Reply::Array(names.iter().map(by_name).collect()))
        }
        (Some("count"), [_]) => Ok(Reply::number(COMMANDS.len())),
        (Some("list"), [_]) => Ok(Reply::Array(COMMANDS.iter().map(|command| Reply::text(command.name)).collect())),
        _ => Err(unknown_subcommand("COMMAND", arguments)),
    }
}
