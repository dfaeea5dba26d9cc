<?php
// PHP's own sessions, kept by the extension phpredis.
ob_start();
$url = parse_url(getenv('REDIS_URL'));
ini_set('session.save_handler', 'redis');
ini_set('session.save_path', "tcp://{$url['host']}:{$url['port']}?auth=" . urlencode($url['pass']));
$id = bin2hex(random_bytes(13));

function view(string $id, bool $leaves = false): int {
    $_SESSION = [];
    session_id($id);
    session_start();
    $views = $_SESSION['views'] = ($_SESSION['views'] ?? 0) + 1;
    $leaves ? session_destroy() : session_write_close();
    return $views;
}

$views = [view($id), view($id)];
fwrite(STDOUT, "midway\n");
fgets(STDIN);
array_push($views, view($id, true), view($id));
if ($views !== [1, 2, 3, 1]) {
    fwrite(STDERR, 'views: ' . json_encode($views) . ", not [1,2,3,1]\n");
    exit(1);
}
