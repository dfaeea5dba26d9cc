"""Forwards connections to a node and authenticates them, because Redis's own tests send no password."""

import asyncio
import socket
import threading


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


async def forward(listener, node, token):
    tasks = set()  # asyncio garbage-collects unreferenced tasks

    async def serve(reader, writer):
        tasks.add(asyncio.current_task())
        node_reader, node_writer = await asyncio.open_connection("127.0.0.1", node)
        node_writer.write(f"AUTH {token}\r\n".encode())
        if await node_reader.readline() != b"+OK\r\n":
            raise PermissionError("the token was rejected")
        upstream = asyncio.create_task(pump(reader, node_writer))
        # The node may reject a client that is still sending. Forward its final error before closing.
        await pump(node_reader, writer)
        upstream.cancel()
        node_writer.close()
        writer.close()

    server = await asyncio.start_server(serve, sock=listener)
    async with server:
        await server.serve_forever()


def start(node, token):
    """Serves in a background thread, and returns the port."""
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # Accepted sockets inherit it.
    threading.Thread(target=asyncio.run, args=[forward(listener, node, token)], daemon=True).start()
    return listener.getsockname()[1]
