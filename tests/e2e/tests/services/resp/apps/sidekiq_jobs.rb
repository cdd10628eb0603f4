# The Sidekiq application of test_long.py. Its jobs put their results into a hash that is named after their queue.

require "sidekiq"

Redis.silence_deprecations = true
Sidekiq.configure_client { |config| config.redis = { url: ENV.fetch("TORC_TEST_URL") } }
Sidekiq.configure_server do |config|
  config.redis = { url: ENV.fetch("TORC_TEST_URL") }
  # Shortens the wait for scheduled jobs and retries, which is otherwise 10 s or more.
  config.options[:poll_interval_average] = 0.2
end

class AddJob
  include Sidekiq::Worker

  def perform(queue, label, a, b)
    Sidekiq.redis { |redis| redis.hset("#{queue}:results", label, a + b) }
  end
end

class NoteJob
  include Sidekiq::Worker

  def perform(number)
    File.write(File.join(ENV.fetch("TORC_TEST_DIR"), "sidekiq"), "#{number}\n", mode: "a")
  end
end

class FlakyJob
  include Sidekiq::Worker
  sidekiq_retry_in { 1 }

  def perform(queue)
    attempt = Sidekiq.redis { |redis| redis.incr("#{queue}:attempts") }
    raise "failed on purpose" if attempt == 1

    Sidekiq.redis { |redis| redis.hset("#{queue}:results", "retried", attempt) }
  end
end

class FailingJob
  include Sidekiq::Worker
  sidekiq_options retry: 0

  def perform
    raise "failed on purpose"
  end
end
