"""Makes the calls of `cases.txt` in Python: `driver.py Client|AsyncClient TOKEN_FILE`.

Each line of input is a call, and each line of output is its result, both as JSON.
"""

import asyncio
import json
import os
import re
import sys
from contextlib import suppress
from pathlib import Path

import quorate_client
from quorate_client import BatchError, Conflict, Entry, Got, QuorateError, Written

IS_ASYNC = sys.argv[1] == "AsyncClient"
TIMEOUT_SECONDS = 180


async def invoke(function, *words, **options):
    if IS_ASYNC:
        return await function(*words, **options)
    return await asyncio.to_thread(function, *words, **options)


async def next_of(iterator):
    return await invoke(anext if IS_ASYNC else next, iterator, None)


class Driver:
    async def execute(self, verb, args):
        try:
            return self.to_json(await asyncio.wait_for(self.call(verb, **args), TIMEOUT_SECONDS))
        except Exception as error:
            return self.to_json(error)

    async def call(self, verb, words, options, entries):
        # Python's `if_match` takes the result of the read, not its context.
        if "if_match" in options:
            options["if_match"] = Got("", "", [], options["if_match"], None)
        match verb:
            case "connect":
                token = Path(sys.argv[2]).read_text()
                self.db = getattr(quorate_client, sys.argv[1])(words, token=token, **options)
                self.feed = None
            case "begin":
                self.pending_call = asyncio.create_task(self.call(words[0], words[1:], options, entries))
            case "finish":
                return await self.pending_call
            case "lock":
                self.block = self.db.lock(*words, **options)
                self.lock = await invoke(self.block.__aenter__ if IS_ASYNC else self.block.__enter__)
                return {"token": self.lock.token}
            case "lost":
                while self.lock.held:
                    await asyncio.sleep(0.05)
            case "unlock":
                await invoke(self.block.__aexit__ if IS_ASYNC else self.block.__exit__, None, None, None)
            case "follow":
                self.feed = self.feed or self.db.feed(words[0])
                while all(change.key != words[1] for change in (await next_of(self.feed)).changes):
                    pass
            case "items" | "find":
                await next_of(getattr(self.db, verb)(*words, **options))
            case "update":
                suffix = words.pop().encode()
                return await invoke(
                    self.db.update, *words, lambda it: b"".join(sorted(it)) + suffix, **options
                )
            case "edit":
                return await invoke(self.db.edit, *words[:2], lambda it: it.update([words[2:]]), **options)
            case "tally":
                for _ in range(words[2]):
                    await invoke(self.db.edit, *words[:2], lambda it: it.update(n=it.get("n", 0) + 1))
            case "claim":
                for number in range(words[2]):
                    with suppress(Conflict):
                        await invoke(self.db.put, words[0], f"{words[1]}{number}", "v", if_absent=True)
            case "counter":
                return {"sum": str(await invoke(self.db.counter, *words, **options))}
            case "put" if repeated := re.fullmatch(r"v\*(\d+)", str(words[2])):
                return await invoke(self.db.put, *words[:2], "v" * int(repeated[1]), **options)
            case "get_many" | "put_many" | "patch_many" | "delete_many":
                entries = [Entry(*entry["words"], **entry["options"]) for entry in entries]
                return await invoke(getattr(self.db, verb), *words, entries, **options)
            case _:
                return await invoke(getattr(self.db, verb), *words, **options)
        return {}

    def to_json(self, result):
        match result:
            case Got():
                return {
                    "values": sorted(value.decode() for value in result.values),
                    "in_order": [value.decode() for value in result.values],
                    "context": result.context,
                    "document": result.document if b"".join(result.values).startswith(b"{") else None,
                    "conflicts": result.conflicts,
                }
            case Written():
                return {"context": result.context}
            case int():
                return {"number": result}
            case list():
                return {"entries": [self.to_json(entry) for entry in result]}
            case BatchError():
                return {"error": "batch", **self.to_json(result.results)}
            case QuorateError():
                return {
                    "error": result.code,
                    "maybe_applied": result.maybe_applied,
                    "cause": result.cause_code,
                    "op_id": getattr(result, "op_id", None),
                    "message": str(result),
                }
            case TypeError() if "unexpected keyword" in str(result):
                return {"error": "invalid_argument"}
            case dict():
                return result
        return {"error": repr(result)}


async def main():
    driver = Driver()
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(json.dumps(await driver.execute(*json.loads(line))), flush=True)
    # After a failed case, a thread may still be inside its call.
    os._exit(0)


asyncio.run(main())
