-- Return a section of INFO, or '' if the server does not reveal it.
local function read_info(section)
  -- A denied command would add an entry to the server's ACL LOG, so ask first. The question itself
  -- fails on Redis 6.2, which has no `acl_check_cmd`.
  local has_answer, is_allowed = pcall(redis.acl_check_cmd, 'INFO', section)
  if has_answer and not is_allowed then
    return ''
  end
  local info = redis.pcall('INFO', section)
  return type(info) == 'string' and info or ''
end
