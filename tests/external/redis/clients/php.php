<?php
// The trials of clients.py with phpredis.
$name = getenv('NAME');
$keys = array_map(fn($number) => "$name:$number", range(0, 499));

function connect(): Redis {
    $url = parse_url(getenv('REDIS_URL'));
    $redis = new Redis();
    $redis->connect($url['host'], $url['port']);
    $redis->auth($url['pass']);
    $redis->select((int) substr($url['path'], 1)); // like most applications, it ignores the result
    return $redis;
}

function check(bool $holds, string $otherwise): void {
    $holds or throw new Exception($otherwise);
}

switch ($argv[3]) {
    case 'count':
        for ($responses = 0; ; usleep($redis ? 30_000 : 5_000)) {
            try {
                $redis ??= @connect();
                if (@$redis->incr($keys[$responses % 12]) !== false) {
                    $responses += 1;
                    echo (int) (microtime(true) * 1000), "\n";
                }
            } catch (RedisException $error) {
                fwrite(STDERR, $error->getMessage() . "\n");
                $redis = null;
            }
        }
    case 'pipeline':
        ini_set('memory_limit', '512M');
        [$commands, $expected] = [connect()->pipeline(), []];
        foreach ($keys as $key) {
            $text = str_pad($key, 40_000);
            $commands->set($key, '1')->echo($text);
            array_push($expected, true, $text);
        }
        check($commands->exec() === $expected, 'wrong responses');
        break;
    case 'scan':
        [$redis, $cursor, $found] = [connect(), null, []];
        for ($steps = 0; ($step = $redis->scan($cursor, "$name:*", 100)) !== false; $steps++) {
            check($steps < 2000, 'the scan does not end');
            $found += array_fill_keys($step, true);
        }
        check($found == array_fill_keys($keys, true), 'found ' . count($found) . ' keys');
}
