# Three nodes on one machine. Create the certificates once, start the cluster, and then run any command:
#
#   docker compose run --rm chown
#   docker compose run --rm ca tls ca --out /pki --cluster-name compose
#   for n in n1 n2 n3; do docker compose run --rm ca tls node --ca /pki --host $n --name $n --out /$n; done
#   docker compose run --rm ca tls client --ca /pki --role admin --out /client
#   docker compose up --detach n1 n2 n3
#   docker compose run --rm quorate put default key value
#
# The image comes from `docker load -i quorate-VERSION-image.tar`. A container cannot raise the limits of
# its UDP buffers, so copy ../30-quorate.conf to /etc/sysctl.d on the host, and run `sysctl --system`.

x-node: &node
  image: quorate:0.6.0
  restart: unless-stopped
  stop_grace_period: 30s

services:
  n1:
    <<: *node
    command: [serve, --config, /etc/quorate/node.toml, --name, n1, --advertise, "n1:7400"]
    ports: ["127.0.0.1:8400:8400"] # health, metrics, dashboard, data; http and https
    volumes: ["./node.toml:/etc/quorate/node.toml:ro", "n1-tls:/etc/quorate/tls:ro", "n1-data:/var/lib/quorate"]
  n2:
    <<: *node
    command: [serve, --config, /etc/quorate/node.toml, --name, n2, --advertise, "n2:7400"]
    volumes: ["./node.toml:/etc/quorate/node.toml:ro", "n2-tls:/etc/quorate/tls:ro", "n2-data:/var/lib/quorate"]
  n3:
    <<: *node
    command: [serve, --config, /etc/quorate/node.toml, --name, n3, --advertise, "n3:7400"]
    volumes: ["./node.toml:/etc/quorate/node.toml:ro", "n3-tls:/etc/quorate/tls:ro", "n3-data:/var/lib/quorate"]

  # New volumes belong to root, so give them to the image's user. Only this service runs as root.
  chown:
    image: docker.io/library/busybox:1.37
    profiles: [once]
    network_mode: none
    command: [chown, -R, "10001:10001", /volumes]
    volumes:
      - pki:/volumes/pki
      - client:/volumes/client
      - n1-tls:/volumes/n1-tls
      - n2-tls:/volumes/n2-tls
      - n3-tls:/volumes/n3-tls
      - n1-data:/volumes/n1-data
      - n2-data:/volumes/n2-data
      - n3-data:/volumes/n3-data

  # Signs certificates. No node has the CA's key.
  ca:
    <<: *node
    restart: "no"
    profiles: [once]
    volumes: ["pki:/pki", "n1-tls:/n1", "n2-tls:/n2", "n3-tls:/n3", "client:/client"]

  quorate:
    <<: *node
    restart: "no"
    profiles: [once]
    environment: { QUORATE_PROFILE: /etc/quorate/client.toml }
    volumes: ["./client.toml:/etc/quorate/client.toml:ro", "client:/etc/quorate/client:ro"]

volumes: { pki: , client: , n1-tls: , n2-tls: , n3-tls: , n1-data: , n2-data: , n3-data: }
