# The cache of Rails, as `config.cache_store = :redis_cache_store` creates it.
require "logger"
require "active_support"
require "active_support/core_ext"

def check(actual, expected)
  raise "got #{actual.inspect} instead of #{expected.inspect}" unless actual == expected
end

# By default, Rails treats an error as a miss.
error_handler = ->(exception:, **) { raise exception }
options = { url: ENV["REDIS_URL"], error_handler: error_handler, read_timeout: 30 }
cache = ActiveSupport::Cache.lookup_store(:redis_cache_store, options)

check cache.fetch("user", expires_in: 600) { { name: "Ada" } }, { name: "Ada" }
check cache.fetch("user") { "a miss" }, { name: "Ada" }
check cache.write("user", "other", unless_exist: true), false

cache.write_multi({ "page/1" => 1, "page/2" => "x" * 100_000 })
check cache.read_multi("page/1", "page/2", "page/3"), { "page/1" => 1, "page/2" => "x" * 100_000 }
cache.delete_matched("page/*")
check cache.exist?("page/1"), false

check cache.increment("visits", 5, expires_in: 600), 5
check cache.decrement("visits"), 4

cache.clear
check cache.read("user"), nil
