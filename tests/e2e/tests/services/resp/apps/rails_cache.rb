# Uses Rails' RedisCacheStore in the namespace that the argument names, and prints what it observed.

require "json"
require "logger"
require "timeout"
require "active_support"
require "active_support/cache"
require "active_support/core_ext"

# By default, the store treats an error of the server as a cache miss.
strict = ->(exception:, **) { raise exception }
cache = ActiveSupport::Cache.lookup_store(
  :redis_cache_store, url: ENV.fetch("TORC_TEST_URL"), namespace: ARGV.fetch(0), error_handler: strict,
  connect_timeout: 60, read_timeout: 60, write_timeout: 60
)
seen = {}

cache.write("user", { name: "Ada" }, expires_in: 600)
seen[:read] = cache.read("user")
seen[:unless_exist] = [1, 2].map { |value| cache.write("once", value, unless_exist: true, expires_in: 600) }
seen[:fetch] = %w[first second].map { |value| cache.fetch("computed") { value } }
seen[:counter] = [cache.increment("hits", 5, expires_in: 600), cache.decrement("hits", 2)]

cache.write_multi({ "item/a" => 1, "item/b" => 2 })
seen[:multi] = cache.read_multi("item/a", "item/b", "item/c")
cache.delete_matched("item/*")
seen[:delete_matched] = [cache.read_multi("item/a", "item/b"), cache.exist?("user")]

# A raw value carries no expiry time of its own, so only the server can expire it.
cache.write("brief", "x", raw: true, expires_in: 0.1)
Timeout.timeout(60) { sleep 0.02 while cache.read("brief", raw: true) }
seen[:expired] = cache.read("brief", raw: true)

cache.clear
seen[:clear] = cache.exist?("user")
puts JSON.generate(seen)
