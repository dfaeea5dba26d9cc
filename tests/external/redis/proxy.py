"""Passes connections on to a node, and gives the token first: Redis's own tests know no password.

usage: proxy.py LISTEN-PORT NODE-PORT TOKEN-FILE
"""

import asyncio
import sys


async def pump(reader, writer):
    try:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    except ConnectionError:
        pass
    try:
        writer.write_eof()
    except OSError:
        pass


async def main(listen, node, token):
    tasks = set()  # asyncio collects a task that nothing refers to

    async def serve(reader, writer):
        tasks.add(asyncio.current_task())
        node_reader, node_writer = await asyncio.open_connection("127.0.0.1", node)
        node_writer.write(f"AUTH {token}\r\n".encode())
        if await node_reader.readline() != b"+OK\r\n":
            sys.exit("the token is refused")
        there = asyncio.create_task(pump(reader, node_writer))
        # The node may refuse a client that still sends. Its last words count.
        await pump(node_reader, writer)
        there.cancel()
        node_writer.close()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", listen)
    async with server:
        await server.serve_forever()


if __name__ == "__main__":
    with open(sys.argv[3], encoding="ascii") as file:
        asyncio.run(main(int(sys.argv[1]), int(sys.argv[2]), file.read().strip()))
