# Runs the commands in a JSON file with the ordinary methods of redis-rb, and prints the message of the exception.

require "json"
require "redis"

Redis.silence_deprecations = true
redis = Redis.new(url: ENV.fetch("TORC_TEST_URL"), timeout: 60)
begin
  JSON.parse(File.read(ARGV.fetch(0))).each do |method, *arguments|
    redis.public_send(method == "mset" ? :mapped_mset : method, *arguments)
  end
  puts JSON.generate(nil)
rescue Redis::BaseError => error
  puts JSON.generate(error.message)
end
