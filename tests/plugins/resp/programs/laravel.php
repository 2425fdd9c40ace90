<?php
// One of several processes that use Laravel's cache. It prints how often `add` and the rate limiter have let it pass.
require "Illuminate/Cache/autoload.php";
require "Illuminate/Redis/autoload.php";

use Illuminate\Cache\{RateLimiter, RedisStore, Repository};
use Illuminate\Redis\RedisManager;

$redis = new RedisManager(null, "phpredis", ["default" => ["url" => getenv("REDIS_URL")]]);
$cache = new Repository(new RedisStore($redis, "laravel"));
$limiter = new RateLimiter($cache);

$added = $passed = 0;
for ($round = 0; $round < 10; $round++) {
    $added += $cache->add("once:$round", "value", 600);
    $passed += $limiter->hit("login", 600) <= 16; // the test has counted the first hit

    $lock = $cache->lock("count:lock", 600);
    while (!$lock->get(fn () => $cache->forever("count", $cache->get("count", 0) + 1))) {
        usleep(1000);
    }
}

try {
    $redis->connection()->hincrby("hash", "field", 1);
    $refusal = "hidden";
} catch (RedisException $error) {
    $refusal = strtok($error->getMessage(), " ");
}

echo json_encode([$added, $passed, $limiter->tooManyAttempts("login", 10), $refusal]);
